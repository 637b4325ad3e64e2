"""Where an import reads mail: the files of other programs, and IMAP servers."""
