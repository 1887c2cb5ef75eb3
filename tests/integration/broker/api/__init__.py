"""Tests of the TCP, REST and gRPC servers over real sockets."""
