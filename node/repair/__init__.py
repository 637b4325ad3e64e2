"""Finds damaged data before a client reads it, and restores it from peers."""
