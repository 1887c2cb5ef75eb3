#!/bin/sh
# Generate the package `taskqueue` from tq's .proto file, with the plugins that go.mod pins.
set -e
options=Mtaskqueue.proto=tq-go-worker/taskqueue,module=tq-go-worker
protoc --proto_path=../../tq/proto taskqueue.proto \
  --plugin=protoc-gen-go="$(go tool -n protoc-gen-go)" --go_out="$options:." \
  --plugin=protoc-gen-go-grpc="$(go tool -n protoc-gen-go-grpc)" --go-grpc_out="$options:."
