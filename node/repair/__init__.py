"""Finds damaged data, and repairs no more than what is damaged.

docs/design/recovery.md says what happens to each kind of file, and why. The modules are:

- scrub.py and replica_check.py find damage before a client does.
- bodies.py replaces bodies with the copies that body_finder.py serves on other nodes.
- files.py and blob_files.py repair an open store's files, and rebuild.py those of a closed one.
- deleted_files.py compares the directory with the files that the store needs.
- resumption.py restarts a replica that could not read its log.
- repairs.py rebuilds a replica from its peers, when permission.py allows it.

Other files in the data directory need less:

- The node's copy of the cluster map, scrub.json and scrub-position.json are written again.
- A damaged OPTIONS, IDENTITY or rocksdict-config.json is deleted, and the next start writes it.
- With a corrupt certificate, private key or CA file, the node refuses to start and names the file.
- Corruption of RocksDB's LOG file and of audit.jsonl is neither detected nor repaired.
"""
