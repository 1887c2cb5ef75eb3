"""The TCP, REST and gRPC servers and the dashboard."""
