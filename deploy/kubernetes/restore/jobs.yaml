# One Job for each broker, because their volumes may be in different zones. The Jobs differ only in the volume.
apiVersion: v1
kind: ConfigMap
metadata:
  name: tq-restore
data:
  restore.sh: |
    set -eu
    # For an earlier state, add --until 2030-01-31T09:30:00Z. If the restore asks for it, add --generation N.
    options=""

    mkdir -p data
    exec 9>>data/LOCK
    flock -n 9 || { echo "a broker is using this volume; scale the StatefulSet to 0" >&2; exit 1; }
    # The present data stays in place until the restore has succeeded, and is then kept beside it.
    rm -rf restored
    tq-admin restore "$TQ_BACKUP_DIR" --data-dir restored --cluster $options
    mv -T data "data.$(date -u +%Y%m%dT%H%M%SZ)"
    mv restored data
    sync .
---
apiVersion: batch/v1
kind: Job
metadata:
  name: tq-restore-0
  labels: {app.kubernetes.io/name: tq, app.kubernetes.io/component: restore}
spec:
  backoffLimit: 0
  template:
    metadata:
      labels: {app.kubernetes.io/name: tq, app.kubernetes.io/component: restore}
    spec:
      restartPolicy: Never
      enableServiceLinks: false
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 999
        runAsGroup: 999
        fsGroup: 999
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: restore
          image: tq
          command: [sh, /etc/tq/restore.sh]
          workingDir: /var/lib/tq
          envFrom:
            - secretRef: {name: tq-backup}
          resources:
            requests: {cpu: "1", memory: 2Gi}
            limits: {memory: 4Gi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: script, mountPath: /etc/tq, readOnly: true}
            - {name: data, mountPath: /var/lib/tq}
            - {name: tmp, mountPath: /tmp}
      volumes:
        - {name: script, configMap: {name: tq-restore}}
        - {name: data, persistentVolumeClaim: {claimName: data-tq-0}}
        - {name: tmp, emptyDir: {}}
---
apiVersion: batch/v1
kind: Job
metadata:
  name: tq-restore-1
  labels: {app.kubernetes.io/name: tq, app.kubernetes.io/component: restore}
spec:
  backoffLimit: 0
  template:
    metadata:
      labels: {app.kubernetes.io/name: tq, app.kubernetes.io/component: restore}
    spec:
      restartPolicy: Never
      enableServiceLinks: false
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 999
        runAsGroup: 999
        fsGroup: 999
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: restore
          image: tq
          command: [sh, /etc/tq/restore.sh]
          workingDir: /var/lib/tq
          envFrom:
            - secretRef: {name: tq-backup}
          resources:
            requests: {cpu: "1", memory: 2Gi}
            limits: {memory: 4Gi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: script, mountPath: /etc/tq, readOnly: true}
            - {name: data, mountPath: /var/lib/tq}
            - {name: tmp, mountPath: /tmp}
      volumes:
        - {name: script, configMap: {name: tq-restore}}
        - {name: data, persistentVolumeClaim: {claimName: data-tq-1}}
        - {name: tmp, emptyDir: {}}
---
apiVersion: batch/v1
kind: Job
metadata:
  name: tq-restore-2
  labels: {app.kubernetes.io/name: tq, app.kubernetes.io/component: restore}
spec:
  backoffLimit: 0
  template:
    metadata:
      labels: {app.kubernetes.io/name: tq, app.kubernetes.io/component: restore}
    spec:
      restartPolicy: Never
      enableServiceLinks: false
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 999
        runAsGroup: 999
        fsGroup: 999
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: restore
          image: tq
          command: [sh, /etc/tq/restore.sh]
          workingDir: /var/lib/tq
          envFrom:
            - secretRef: {name: tq-backup}
          resources:
            requests: {cpu: "1", memory: 2Gi}
            limits: {memory: 4Gi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: script, mountPath: /etc/tq, readOnly: true}
            - {name: data, mountPath: /var/lib/tq}
            - {name: tmp, mountPath: /tmp}
      volumes:
        - {name: script, configMap: {name: tq-restore}}
        - {name: data, persistentVolumeClaim: {claimName: data-tq-2}}
        - {name: tmp, emptyDir: {}}
