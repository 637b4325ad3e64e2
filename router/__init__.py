"""The routing of requests to nodes, which the router process and both clients share."""

import mailraft.wire  # noqa: F401 (installs the import names of earlier releases)
