"""File-level operations on a store: checksums, corruption checks and quarantine."""
