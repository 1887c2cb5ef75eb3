# Adds workers while a task that could start has waited over 30 s. The metric comes from Prometheus through
# prometheus-adapter.values.yaml. Without it, the Deployment stays at minReplicas.
apiVersion: autoscaling/v2
kind: HorizontalPodAutoscaler
metadata:
  name: tq-worker
spec:
  scaleTargetRef: {apiVersion: apps/v1, kind: Deployment, name: tq-worker}
  minReplicas: 2
  maxReplicas: 20
  metrics:
    - type: External
      external:
        metric:
          name: tq_oldest_startable_age_seconds
          selector:
            matchLabels: {queue: default}
            # The tq namespace `default`. For workers of another, put `tq_namespace: NAME` above instead.
            matchExpressions: [{key: tq_namespace, operator: DoesNotExist}]
        target: {type: Value, value: "30"}
  behavior:
    # The age falls only some time after workers are added, so grow in steps.
    scaleUp:
      policies: [{type: Percent, value: 100, periodSeconds: 60}]
    # An age of zero does not say how many workers are spare, so shrink slowly.
    scaleDown:
      stabilizationWindowSeconds: 300
      policies: [{type: Pods, value: 1, periodSeconds: 60}]
