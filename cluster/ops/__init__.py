"""Cluster operations as library calls. The CLI commands are thin wrappers around them."""
