"""Recovery of a shard that has permanently lost its majority, from one remaining copy."""
