"""Doors for mail programs: LMTP in, IMAP out, and what Postfix asks.

Built on mailraft.client alone. Any number of gateways run side by side: what they know is in the
cluster.
"""

import mailraft.wire  # noqa: F401 (installs the import names of earlier releases)
