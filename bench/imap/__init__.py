"""Benchmarks of the IMAP gateway."""
