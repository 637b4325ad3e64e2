"""The runtime, which performs the I/O that consensus requests and applies committed entries."""
