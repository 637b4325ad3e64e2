"""Where a request goes, how long it may take, and when it is tried again: rules, without I/O."""
