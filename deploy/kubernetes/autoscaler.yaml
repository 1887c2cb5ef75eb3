# Scales the workers with their queue's demand, down to none. It needs KEDA; see docs/operations/kubernetes.md.
apiVersion: keda.sh/v1alpha1
kind: TriggerAuthentication
metadata:
  name: tq
spec:
  secretTargetRef:
    - {parameter: token, name: tq, key: metrics-key}
---
apiVersion: keda.sh/v1alpha1
kind: ScaledObject
metadata:
  name: tq-worker
spec:
  scaleTargetRef: {name: tq-worker}
  minReplicaCount: 0
  maxReplicaCount: 20
  pollingInterval: 10
  # The last worker stops after this many seconds without demand.
  cooldownPeriod: 300
  # A new installation's workers must run once, to declare their schedules.
  initialCooldownPeriod: 300
  triggers:
    - type: metrics-api
      authenticationRef: {name: tq}
      metadata:
        # KEDA runs in a Kubernetes namespace of its own. Replace `default` with the brokers'.
        url: http://tq.default.svc:8080/api/v1/queues
        authMode: bearer
        # A queue without tasks is not listed, so the path falls back to 0.
        valueLocation: '[queues.#(queue=="default").demand,!0].0'
        # The tasks that one worker should run at once.
        targetValue: "10"
