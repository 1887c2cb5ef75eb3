"""REST API tests over real sockets."""
