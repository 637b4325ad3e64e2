"""The search index: the folded text of each replica's messages, stored for searching.

The index is derived data. It is not replicated, and a search reads every message that the index
lacks, so deleting it changes only the speed of searches. docs/decisions/0030 explains the design.

- `chunks` encodes the text of consecutive messages, and `ngrams` the bitmaps that exclude chunks.
- `database` stores both in one SQLite file per replica, which `shard_file` opens and deletes.
- `history` decides whether the index of an account still describes the replica's state.
- `indexer` brings the index of one account up to date, and `lookup` searches it.
- `manager` runs the index of a node, at the rate that `pacing` allows.
"""
