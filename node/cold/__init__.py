"""Cold storage, which keeps old message bodies in a bucket (docs/decisions/0043)."""
