"""Cold storage, which keeps old message bodies in a bucket (docs/design/buckets.md).

These rules keep every body readable:

- The leader verifies each body, uploads the pack, and reads it back before it proposes locations.
  Failure prevented: A damaged or incomplete object replaces good copies.
- The node of every full replica must first decrypt a probe that the leader wrote. Failure
  prevented: A replica has another bucket or lacks the key, and cannot serve after a failover.
- Only a committed location deletes local copies. The engine keeps a body while its entry is in the
  log. Failure prevented: A new leader finds neither copy, or a lagging follower cannot be sent the
  entry.
- Only an open pack gains bodies, and a sealed pack dies only when it has none. Failure prevented: A
  deposed leader's late command locates bodies in an object that is being deleted.
- A move skips a body that was deleted, or that is no longer where the command expects it. Failure
  prevented: A stale command revives deleted mail, or corrupts the counts that decide a pack's
  death.
- An object is deleted only if the applied state records its death. Failure prevented: A leader with
  an old view deletes a pack that is in use. Death is final, so no view is too old.
- A grace period, by default one day, separates death and deletion. Failure prevented: A reader, a
  backup in progress or a lagging replica still has the old location.
- A recall restores a body at its position, and cancels its pending deletion in the same write.
  Failure prevented: Log compaction deletes the recalled body.

`tests/contract/test_cold_model.py` applies stale and repeated commands, and
`tests/unit/node/cold/test_collector.py` and `test_claims.py` cover the deletion rules. `make
disasters BUCKET=1` and `make sim BUCKET=1` run all of cold storage against a faulty bucket, with
suspended leaders and forced recoveries. `make cold-mutants` shows that they fail when a rule is
removed.

These alternatives were rejected:

- Sweeping every object without a record is safe within one history, if the listing precedes a
  linearizable read. It destroys mail once a cluster is rolled back from disk snapshots.
- A lease on the bucket cannot stop a request that was already sent.
- One object for each body would make deletion immediate, but costs a request for each mail.
- Backups that refer to packs would be smaller, but each deletion would have to consult every backup
  store.
- A recall by each replica on its own would avoid the log traffic, but a pack could then be deleted
  only after every replica had finished, including those that are down.
"""
