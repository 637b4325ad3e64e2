"""Finds damaged data before a client reads it, and restores it from peers.

- A corrupt table file or blob file is detected by a read, the scrub or a compaction. A corrupt
  write-ahead log, MANIFEST or CURRENT file is detected at startup or by the scrub. In each case,
  the node's database is rebuilt from its peers.
- Damage that a filter or a pinned index block suffers before the first pass of the scrub is found
  only when RocksDB next loads that block.
- A corrupt log entry, message body or state causes only the affected replica to be rebuilt.
- If one slot of the watermark file is corrupt, the node uses the other. If both are, the database
  is rebuilt.
- The node's copy of the cluster map, scrub.json and scrub-position.json are written again.
- Corruption of OPTIONS, IDENTITY or rocksdict-config.json is only logged, because the node does not
  read these files.
- With a corrupt certificate, private key or CA file, the node refuses to start and names the file.
- If a snapshot fails its checksums in transit, the leader sends it again.
- Corruption of RocksDB's LOG file and of audit.jsonl is neither detected nor repaired.

These alternatives were rejected:

- If the controller placed a new replica, the repair of mail would depend on the meta group.
- If only the shards in the corrupt file were discarded, the next compaction would fail on the rest
  of that file.
- RocksDB's own repair drops unreadable data without reporting which mail was lost.
- Deleting the corrupt database at once is unsafe, because the peers could fail before the rebuild
  is complete.
"""
