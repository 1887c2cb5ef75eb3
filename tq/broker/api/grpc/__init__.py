"""The gRPC API: `taskqueue.v1.TaskQueue`, health, reflection and additional services on the same port."""

import os
from importlib.metadata import version

GRPCIO_RELEASE = ".".join(version("grpcio").split(".")[:2])

# Reading sockets on the polling thread saves a thread handoff per call. grpcio reads this variable when it is
# first imported, and later releases have removed the experiment.
if GRPCIO_RELEASE == "1.85":
    os.environ.setdefault("GRPC_EXPERIMENTS", "-event_engine_listener")
