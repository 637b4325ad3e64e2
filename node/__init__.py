"""A storage node: the storage engine, Raft, the mail state machine and the gRPC services."""

import mailraft.wire  # noqa: F401 (installs the import names of earlier releases)
