"""The worker's metrics, and those of the application that it serves."""
