"""The gRPC service definitions, and the modules that scripts/protos.py generates from them."""
