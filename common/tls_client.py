"""Creates the TLS context of a client, with the same rules on every version of Python."""

from __future__ import annotations

import ssl
from pathlib import Path


def create_client_context(ca_file: Path | str | None = None) -> ssl.SSLContext:
    """Return a context that verifies a server with the CAs of a file, or else with the system's.

    Raises OSError if the file cannot be loaded.
    """
    context = ssl.create_default_context(cafile=ca_file)
    # The default rejects a CA without the keyUsage extension, which is what `openssl req -x509`
    # creates. Postfix, Dovecot and gRPC accept such a CA.
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    return context
