"""RPC handlers that report changes since a given state, on request or as a stream."""
