# Only brokers reach the Raft port. Any port that is not listed here is closed.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: tq-peers
spec:
  podSelector:
    matchLabels: {app.kubernetes.io/name: tq, app.kubernetes.io/component: broker}
  policyTypes: [Ingress]
  ingress:
    - ports: [{port: raft}]
      from:
        - podSelector:
            matchLabels: {app.kubernetes.io/name: tq, app.kubernetes.io/component: broker}
---
# Clients may connect from anywhere, and need an API key. To narrow that, add `from` with your applications, the
# workers and Prometheus. Policies add up, so remove this one if your own already say who may connect.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: tq-clients
spec:
  podSelector:
    matchLabels: {app.kubernetes.io/name: tq, app.kubernetes.io/component: broker}
  policyTypes: [Ingress]
  ingress:
    - ports: [{port: tcp}, {port: http}, {port: grpc}]
