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

These alternatives were rejected:

- A word index such as tantivy or Xapian does not find substrings, and a trigram index with
  positions (SQLite FTS5) was almost twice as large as the mail.
- Bitmaps without stored text must parse every candidate, which takes seconds for a common word.
- A new column family would prevent a downgrade, and damage to it would quarantine the mail. A
  second RocksDB database would share the store's compaction threads, and keep deleted text until a
  compaction.
- With an index only on the leader, searches would be slow until a new leader had parsed its whole
  shard. An index that is built on demand has the same delay at the first search of each account, so
  it is not the default.
- Replicating the text through Raft would enlarge the log, snapshots and backups, and would make the
  folding rules part of the replicated format.
"""
