# Lint and compatibility rules for the protobuf API. `make lint` compiles the .proto files with
# protoc, which finds google/rpc in the installed googleapis-common-protos, and passes the result to
# buf. The checks therefore need neither network access nor a vendored copy.
version: v2
modules:
  - path: .
lint:
  use:
    - STANDARD
breaking:
  use:
    - FILE
