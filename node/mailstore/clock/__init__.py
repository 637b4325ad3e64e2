"""The jumps and rewinds of a shard's clock, which limit the harm of a wrong wall clock."""
