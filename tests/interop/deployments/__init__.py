"""The guides for production, followed on real hosts and real Kubernetes while tasks are sent and run."""
