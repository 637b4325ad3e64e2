"""The file formats of a backup store and their checksums.

A store has these files, of which those in the first group are below `clusters/CLUSTER/`:

- `backups/ID` is a manifest: the cluster map, the settings, and each shard's index, term, digest
  and chunks.
- `log/TIME-ID` is a log segment, with the entries of all shards and their message bodies.
- `head` has the archived log position of each shard, and the time up to which the archive is
  complete.
- `scrub` records how far the backup service has verified the store, and the damaged files.
- `forced/SHARD-HISTORY` marks a forced recovery, until a backup has the new history.
- `outage` is a copy of the head, from when no shard responded and each was archived to its end. A
  response deletes it.

All clusters share the second group:

- `chunks/AA/HASH` is a chunk of state rows or of message bodies. In a bucket or an encrypted store,
  a random name replaces the hash.
- `replaced/AA/HASH.ID` names the chunk that a compaction has put in the place of another.

Before any encryption, each of these files begins with `mailraft-backup FORMAT KIND SHA256`, so that
corruption is detected.

A checksum cannot show that a file is gone, so another file must refer to it. A manifest lists its
chunks, a catalog lists the manifests, the name of each log segment refers to its predecessor, and
the head file has the end of the log.

An index of all segments was rejected, because every segment would rewrite it. No evidence can
reveal that the whole store was replaced with an older copy, or that the service has stopped.
"""
