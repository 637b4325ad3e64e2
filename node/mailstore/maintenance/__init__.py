"""Work that is due later: the rest of large deletions, retention, old changes."""
