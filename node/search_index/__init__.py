"""The search index: the folded text and the IMAP summaries of each replica's messages.

The index is derived data. It is not in the Raft log, and a read parses every message that the index
lacks, so deleting it changes only the speed of reads. docs/design/storage.md explains the design.

- `chunks` encodes the text of consecutive messages, and `ngrams` the bitmaps that exclude chunks.
- `database` stores both in one SQLite file per replica, which `shard_file` opens and deletes.
- `history` decides whether the index of an account still describes the replica's state.
- `indexer` brings the index of one account up to date, and `batches` that of several.
- `runs` decides whether the update of an account can wait for more mail.
- `extraction` parses bodies, some of which `cold_bodies` supplies. Followers use `copying` instead.
- `lookup` searches the index, and `imap_summaries` reads the summaries in it.
- `manager` works through the queues of each `shard_index`, at the rate that `pacing` allows.
"""
