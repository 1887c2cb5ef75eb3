# Three brokers, their workers and an autoscaler. See docs/operations/kubernetes.md.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [rollout-policy.yaml, network-policy.yaml, broker.yaml, worker.yaml, autoscaler.yaml]
images:
  # Set newName and newTag to the image that you built from deploy/compose/Dockerfile and pushed.
  - {name: tq, newName: tq, newTag: local}
