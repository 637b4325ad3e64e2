"""The router process, which forwards every service of the API to the nodes."""
