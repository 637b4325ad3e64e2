"""Which nodes there are, and where replicas and leaders go: the cluster map."""
