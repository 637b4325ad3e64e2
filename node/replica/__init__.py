"""One replica of a shard, which proposes commands and serves reads at a consistency level."""
