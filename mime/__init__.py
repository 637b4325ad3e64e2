"""Mail syntax for the node, the gateway and imports. It does no I/O and imports none of them."""
