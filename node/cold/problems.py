"""The problems of cold storage that operator tools recognize in the status of a shard."""

SHARED_PROBLEM = (
    "another cluster with the same ID uses these packs, so neither deletes any; run `mailraft cold "
    "detach` on the copy, or `mailraft cold claim` here if the copy no longer exists"
)
