version: v2
inputs:
  - directory: ../../protos
    paths: [../../protos/spillway/v1]
plugins:
  - local: [go, tool, protoc-gen-go]
    out: .
  - local: [go, tool, protoc-gen-go-grpc]
    out: .
