"""Deferred maintenance: finishing large deletions, applying retention, trimming history."""
