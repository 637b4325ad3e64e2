"""Comparisons of the Sieve interpreter with Pigeonhole, the implementation in Dovecot."""
