"""Kubernetes with three kubelets on one machine, for the tests of its guide."""
