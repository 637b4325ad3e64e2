"""The sources that an import can read: the files of other mail software, and IMAP servers."""
