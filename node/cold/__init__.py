"""Cold storage, which keeps old message bodies in a bucket (docs/design/buckets.md)."""
