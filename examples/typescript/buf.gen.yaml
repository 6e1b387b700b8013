version: v2
inputs:
  - directory: ../../protos
    paths: [../../protos/spillway/v1]
plugins:
  - local: protoc-gen-es
    out: .
    opt: [target=js+dts, import_extension=js]
