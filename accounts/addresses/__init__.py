"""Resolves mail addresses and login names to accounts."""
