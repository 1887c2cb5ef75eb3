"""The `stackduck.StackDuckService` gRPC service, which runs on either backend."""
