"""gRPC as a protocol of the gateway: the services that log in, deliver and send."""
