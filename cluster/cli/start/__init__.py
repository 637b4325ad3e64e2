"""The CLI commands that start processes and prepare their configuration and certificates."""
