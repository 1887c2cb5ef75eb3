apiVersion: v1
kind: ConfigMap
metadata:
  name: tq-broker
data:
  broker.yaml: |
    broker: {host: 0.0.0.0, port: 6379}
    api: {rest_port: 8080, grpc_port: 9090}
    raft:
      enabled: true
      bind: 0.0.0.0:7379
      # Redirects name this host, so it must resolve in other namespaces too.
      advertise: ${TQ_NODE_ID}.tq-peers.${NAMESPACE}.svc:7379
      peers:
        tq-0: tq-0.tq-peers.${NAMESPACE}.svc:7379
        tq-1: tq-1.tq-peers.${NAMESPACE}.svc:7379
        tq-2: tq-2.tq-peers.${NAMESPACE}.svc:7379
      secret: ${RAFT_SECRET}
    auth:
      enabled: true
      # Celery needs the key-value and topic permissions of app and worker, and the worker's cancel_tasks.
      api_keys:
        - name: admin
          key_hash: ${ADMIN_HASH}
          permissions: [admin]
          namespace: "*"
        - name: app
          key_hash: ${APP_HASH}
          permissions:
            [submit_tasks, read_tasks, cancel_tasks, read_kv, write_kv, publish_topics, subscribe_topics]
          rate_limit_per_second: null
        - name: worker
          key_hash: ${WORKER_HASH}
          permissions:
            [work_tasks, submit_tasks, read_tasks, cancel_tasks, read_kv, write_kv, publish_topics, subscribe_topics]
          rate_limit_per_second: null
        - name: metrics
          key_hash: ${METRICS_HASH}
          permissions: [read_tasks]
          namespace: "*"
---
# Gives each broker a stable name.
apiVersion: v1
kind: Service
metadata:
  name: tq-peers
spec:
  clusterIP: None
  # A broker is ready only with a quorum, for which it must first reach its peers.
  publishNotReadyAddresses: true
  selector: {app.kubernetes.io/name: tq, app.kubernetes.io/component: broker}
  ports:
    - {name: tcp, port: 6379, targetPort: tcp}
    - {name: raft, port: 7379, targetPort: raft}
---
# For clients. Followers forward REST and gRPC requests, and redirect TCP clients to the leader.
apiVersion: v1
kind: Service
metadata:
  name: tq
spec:
  selector: {app.kubernetes.io/name: tq, app.kubernetes.io/component: broker}
  ports:
    - {name: tcp, port: 6379, targetPort: tcp}
    - {name: http, port: 8080, targetPort: http}
    - {name: grpc, port: 9090, targetPort: grpc}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: tq
spec:
  # The Raft membership does not follow this number.
  replicas: 3
  serviceName: tq-peers
  # The default waits for tq-0 to be ready, which it cannot be alone. rollout-policy.yaml keeps updates safe.
  podManagementPolicy: Parallel
  # The controller looks again this long after a pod is ready. Otherwise a rollout that the policies held
  # could wait for the controller's backoff, which grows to many minutes.
  minReadySeconds: 5
  selector:
    matchLabels: {app.kubernetes.io/name: tq, app.kubernetes.io/component: broker}
  template:
    metadata:
      labels: {app.kubernetes.io/name: tq, app.kubernetes.io/component: broker}
    spec:
      # The Service `tq` would otherwise set TQ_PORT.
      enableServiceLinks: false
      automountServiceAccountToken: false
      # After preStop, a broker transfers leadership and stops within 10 s.
      terminationGracePeriodSeconds: 20
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {app.kubernetes.io/name: tq, app.kubernetes.io/component: broker}
      securityContext:
        runAsNonRoot: true
        runAsUser: 999
        runAsGroup: 999
        fsGroup: 999
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: broker
          image: tq
          command: [tq-broker, --config, /etc/tq/broker.yaml]
          env:
            - {name: TQ_NODE_ID, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            - {name: NAMESPACE, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}
            - {name: TQ_DATA_DIR, value: /var/lib/tq/data}
            - {name: RAFT_SECRET, valueFrom: {secretKeyRef: {name: tq, key: raft-secret}}}
            - name: TQ_RAFT_SECOND_SECRET
              valueFrom: {secretKeyRef: {name: tq, key: raft-second-secret, optional: true}}
            - {name: ADMIN_HASH, valueFrom: {secretKeyRef: {name: tq, key: admin-hash}}}
            - {name: APP_HASH, valueFrom: {secretKeyRef: {name: tq, key: app-hash}}}
            - {name: WORKER_HASH, valueFrom: {secretKeyRef: {name: tq, key: worker-hash}}}
            - {name: METRICS_HASH, valueFrom: {secretKeyRef: {name: tq, key: metrics-hash}}}
          # TQ_BACKUP_DIR=s3://bucket/backups, and its credentials. Without it, losing the volumes loses everything.
          envFrom:
            - secretRef: {name: tq-backup, optional: true}
            # TQ_ALERTS_WEBHOOK_URL and TQ_ALERTS_HEARTBEAT_URL
            - secretRef: {name: tq-alerts, optional: true}
          ports:
            - {name: tcp, containerPort: 6379}
            - {name: raft, containerPort: 7379}
            - {name: http, containerPort: 8080}
            - {name: grpc, containerPort: 9090}
          # The ports open after the data is recovered. This allows ten minutes for that.
          startupProbe:
            httpGet: {path: /livez, port: http}
            periodSeconds: 2
            failureThreshold: 300
          # Independent of the quorum, which restarting the surviving nodes would not bring back.
          livenessProbe:
            httpGet: {path: /livez, port: http}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          # A broker is ready once it has caught up, so a rolling update or a drain then stops the next.
          readinessProbe:
            httpGet: {path: /readyz, port: http}
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 3
          lifecycle:
            # Endpoints are removed asynchronously, so requests keep arriving for a moment.
            preStop:
              exec: {command: [sleep, "5"]}
          resources:
            # See docs/reference/sizing.md. A CPU limit would throttle heartbeats and cause elections.
            requests: {cpu: "1", memory: 2Gi}
            limits: {memory: 4Gi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: config, mountPath: /etc/tq, readOnly: true}
            - {name: data, mountPath: /var/lib/tq}
            - {name: tmp, mountPath: /tmp}
      volumes:
        - {name: config, configMap: {name: tq-broker}}
        - {name: tmp, emptyDir: {}}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 20Gi}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: tq
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app.kubernetes.io/name: tq, app.kubernetes.io/component: broker}
