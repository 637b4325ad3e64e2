"""The CLI commands that change or check a running cluster."""
