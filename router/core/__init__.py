"""The rules for routing, timeouts and retries. No module in this package performs I/O."""
