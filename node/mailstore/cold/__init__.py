"""The replicated state of cold storage."""
