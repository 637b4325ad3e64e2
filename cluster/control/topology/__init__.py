"""The cluster map, and the rules that place replicas and leaders on nodes."""
