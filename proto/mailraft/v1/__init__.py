"""The public gRPC API, mailraft.v1: messages and services generated from the .proto files."""
