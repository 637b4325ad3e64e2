"""The replicated state of cold storage.

The native core rewrites `BlobRecord`, so cold storage has rows of its own (`cold.proto`): one for
each cold body, one for each pack, an index from packs to bodies, and one for the shard. A body
keeps its position, so blob IDs, UIDs, MODSEQs and the change feed are unaffected. The rows are part
of snapshots and digests like all others. A shard that never uses the feature has none of them.

A pack is open, then sealed, then dead. It never returns to an earlier state, its object is never
rewritten, and its random name is never used again.

The directory of a shard ends with a random ID, and a restore drops all cold rows. A restored
cluster therefore never shares objects with its source.
"""
