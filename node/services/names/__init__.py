"""Name pointers, which find accounts and aliases in any spelling (docs/design/gateway.md)."""
