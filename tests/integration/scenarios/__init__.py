"""Run the same scenarios over TCP, REST and gRPC and expect the same results."""
