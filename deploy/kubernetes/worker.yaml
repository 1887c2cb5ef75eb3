apiVersion: apps/v1
kind: Deployment
metadata:
  name: tq-worker
spec:
  # `replicas` is left to kustomization.yaml or the autoscaler.
  # A new worker is ready until it has failed tasks. This is time to be held, and for the probe to notice.
  minReadySeconds: 60
  strategy:
    rollingUpdate: {maxUnavailable: 0, maxSurge: 25%}
  selector:
    matchLabels: {app.kubernetes.io/name: tq, app.kubernetes.io/component: worker}
  template:
    metadata:
      labels: {app.kubernetes.io/name: tq, app.kubernetes.io/component: worker}
    spec:
      enableServiceLinks: false
      automountServiceAccountToken: false
      # On SIGTERM, running tasks get TQ_GRACEFUL_SHUTDOWN_TIMEOUT. The rest is for requeuing and hooks.
      terminationGracePeriodSeconds: 75
      securityContext:
        runAsNonRoot: true
        # The user of tq's image. Change both if yours has another.
        runAsUser: 999
        runAsGroup: 999
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: worker
          # Use an image with your application, and set TQ_APP to its MODULE:APP. Without that, the worker
          # serves the built-in handlers: echo, sleep, compute, fail.
          image: tq
          # With --init, the container outlives a crashed worker until the crash is reported.
          command: [tq-worker, --init]
          env:
            - name: TQ_BROKER_ADDR
              value: tq-0.tq-peers:6379,tq-1.tq-peers:6379,tq-2.tq-peers:6379
            - {name: TQ_API_KEY, valueFrom: {secretKeyRef: {name: tq, key: worker-key}}}
            - {name: TQ_WORKER_ID, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            - {name: TQ_QUEUES, value: default}
            - {name: TQ_GRACEFUL_SHUTDOWN_TIMEOUT, value: "60"}
            - {name: TQ_METRICS_HOST, value: 0.0.0.0}
            - {name: TQ_METRICS_PORT, value: "9100"}
          ports:
            - {name: metrics, containerPort: 9100}
          # Allows five minutes to import the application.
          startupProbe:
            httpGet: {path: /livez, port: metrics}
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 150
          # Eleven minutes, because nothing answers while a task holds the GIL. If one may hold it for longer,
          # raise failureThreshold to cover that task's timeout.
          livenessProbe:
            httpGet: {path: /livez, port: metrics}
            periodSeconds: 30
            timeoutSeconds: 10
            failureThreshold: 22
          # Holds back a rollout whose workers cannot register, or are held. Thirty seconds outlast a failover.
          readinessProbe:
            httpGet: {path: /readyz, port: metrics}
            periodSeconds: 3
            timeoutSeconds: 3
            failureThreshold: 10
          resources:
            requests: {cpu: 500m, memory: 256Mi}
            # The process pool starts with one child per core of the CPU limit, and at least four, whatever
            # memory they need. Raise the two limits together.
            limits: {cpu: "4", memory: 1Gi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: tmp, mountPath: /tmp}
      volumes:
        - {name: tmp, emptyDir: {}}
