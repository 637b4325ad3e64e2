"""Benchmarks of a cluster that grows: many accounts, large shards and many shards."""
