"""The demo (`make demo`), which delivers mail to a local cluster while a leader is killed."""
