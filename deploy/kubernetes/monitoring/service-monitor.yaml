# A Service's name becomes the `job` label, which the alert rules in deploy/prometheus select.
apiVersion: v1
kind: Service
metadata:
  name: tq-broker
  labels: {app.kubernetes.io/name: tq, app.kubernetes.io/component: broker-metrics}
spec:
  clusterIP: None
  # Metrics matter most while a pod is not ready.
  publishNotReadyAddresses: true
  selector: {app.kubernetes.io/name: tq, app.kubernetes.io/component: broker}
  ports:
    - {name: http, port: 8080, targetPort: http}
---
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: tq-broker
spec:
  selector:
    matchLabels: {app.kubernetes.io/name: tq, app.kubernetes.io/component: broker-metrics}
  endpoints:
    - port: http
      interval: 15s
      authorization:
        credentials: {name: tq, key: metrics-key}
---
apiVersion: v1
kind: Service
metadata:
  name: tq-worker
  labels: {app.kubernetes.io/name: tq, app.kubernetes.io/component: worker-metrics}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app.kubernetes.io/name: tq, app.kubernetes.io/component: worker}
  ports:
    - {name: metrics, port: 9100, targetPort: metrics}
---
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: tq-worker
spec:
  selector:
    matchLabels: {app.kubernetes.io/name: tq, app.kubernetes.io/component: worker-metrics}
  endpoints:
    - {port: metrics, interval: 15s}
