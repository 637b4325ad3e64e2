"""The routing of requests to nodes, which the router process and both clients share."""

import mailraft.wire  # noqa: F401 (This installs the import names of earlier releases.)
