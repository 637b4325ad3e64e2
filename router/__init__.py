"""Routes each request to a node. Used by the router process and by both clients."""

import mailraft.wire  # noqa: F401 (installs the import names of earlier releases)
