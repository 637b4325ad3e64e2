"""The read-only CLI commands for monitoring and diagnosis."""
