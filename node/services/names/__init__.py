"""Name pointers, which find accounts and aliases in any spelling (docs/decisions/0049)."""
