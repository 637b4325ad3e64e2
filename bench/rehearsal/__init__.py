"""A scripted day of operations on a local cluster under load (`make bench NAME=rehearse`)."""
