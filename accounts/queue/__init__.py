"""The stored entries of the work queue, which the gateways process."""
