"""The gRPC transport: a fast runtime on grpcio internals, and a fallback on its public API."""
