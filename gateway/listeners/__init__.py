"""The listening sockets of a gateway, their connection limits, and the clients that connect."""
