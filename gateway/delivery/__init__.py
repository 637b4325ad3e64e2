"""Delivers mail to addresses, with their aliases, extensions and Sieve scripts."""
