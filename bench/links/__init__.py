"""Clusters and callers at several sites, which emulated links connect."""
