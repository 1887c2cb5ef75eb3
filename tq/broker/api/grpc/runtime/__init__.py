"""The gRPC transport: calls and streams on grpcio's C core."""
