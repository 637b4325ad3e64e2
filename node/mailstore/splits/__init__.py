"""The replicated state of shard splits: ownership of slots, the steps of a split, and pruning."""
