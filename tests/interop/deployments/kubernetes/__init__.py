"""docs/operations/kubernetes.md on `lab.kubernetes`. `make interop-kubernetes` runs these."""
