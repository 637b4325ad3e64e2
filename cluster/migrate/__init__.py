"""Mail as files: mbox, Maildir, .eml."""
