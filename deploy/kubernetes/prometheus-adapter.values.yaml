# Helm values for prometheus-adapter, which serves the autoscaler's metric.
rules:
  external:
    - seriesQuery: tq_oldest_startable_age_seconds{namespace!=""}
      resources:
        overrides:
          namespace: {resource: namespace}
      # Every broker reports the same queue, and the autoscaler would add up their series.
      metricsQuery: max by (queue) (<<.Series>>{<<.LabelMatchers>>})
