# Scrapes the brokers and the workers. Applied apart from the rest, because it needs the Prometheus operator.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [service-monitor.yaml]
