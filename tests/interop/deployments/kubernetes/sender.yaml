# One sender on each node. The test puts in the addresses that the guide gives.
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: sender
spec:
  selector:
    matchLabels: {app: sender}
  template:
    metadata:
      labels: {app: sender}
    spec:
      terminationGracePeriodSeconds: 1
      enableServiceLinks: false
      securityContext: {runAsNonRoot: true, seccompProfile: {type: RuntimeDefault}}
      containers:
        - name: sender
          image: localhost/shop:local
          command: [python, -m, shop.sender]
          env:
            - {name: TQ_BROKER_ADDR, value: "$tcp"}
            - {name: REST_URL, value: "http://$rest/api/v1/tasks"}
            - {name: TQ_API_KEY, valueFrom: {secretKeyRef: {name: tq, key: app-key}}}
            - {name: NODE_NAME, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
          securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
