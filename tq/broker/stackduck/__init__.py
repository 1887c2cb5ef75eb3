"""StackDuck compatibility: its job model, its gRPC API, and a backend on its Redis and PostgreSQL."""
