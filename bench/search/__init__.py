"""Benchmarks of the search index: growth with the mailbox, size, and cost during deliveries."""
