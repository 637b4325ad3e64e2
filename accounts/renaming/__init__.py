"""Renames accounts and domains while mail keeps arriving.

These alternatives were rejected:

- Delivering to the copy would run no filters before the scripts are copied, and would make it
  impossible to abandon the rename.
- Deferring all mail during the copy would delay it for hours, and bounce it if nobody resumed.
- In a domain rename, mapping `@new` to `@old` would not protect a new address, because an account
  without a domain takes precedence over a catch-all.
"""
