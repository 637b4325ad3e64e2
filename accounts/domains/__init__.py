"""The domains of a cluster, and the policy by which their addresses are interpreted."""
