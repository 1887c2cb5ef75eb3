"""Connection state of workers and waiting clients, shared by both backends."""
