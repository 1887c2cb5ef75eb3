# Restores the three brokers' volumes from the continuous backup. See docs/operations/kubernetes.md.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [jobs.yaml]
images:
  # The same image as in ../kustomization.yaml.
  - {name: tq, newName: tq, newTag: local}
