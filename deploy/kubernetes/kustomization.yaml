# Three brokers and their workers. See docs/operations/kubernetes.md.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [rollout-policy.yaml, network-policy.yaml, broker.yaml, worker.yaml]
# Remove this if you apply autoscaler.yaml, so that applying these files does not reset the count.
replicas: [{name: tq-worker, count: 2}]
images:
  # Set newName and newTag to the image that you built from deploy/compose/Dockerfile and pushed.
  - {name: tq, newName: tq, newTag: local}
