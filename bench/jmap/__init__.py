"""The benchmark of JMAP, which is paired with Cyrus."""
