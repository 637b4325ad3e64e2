"""The gateway, which serves IMAP, JMAP, POP3, LMTP and Postfix's lookup and login protocols.

The gateway reaches the store only through mailraft.client. Any number of gateways can run side by
side, because all persistent state is in the cluster.
"""

import mailraft.wire  # noqa: F401 (installs the import names of earlier releases)
