"""RPC handlers that add, modify and remove messages."""
