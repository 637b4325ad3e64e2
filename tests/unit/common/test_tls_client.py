"""Tests that the TLS context of a client does not depend on the version of Python."""

import ssl

from mailraft.common.tls_client import create_client_context


def test_the_server_is_verified_without_the_strict_rules(monkeypatch):
    """The default of Python 3.13 is relaxed, while the chain and the name are still checked."""
    default = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    default.verify_flags |= ssl.VERIFY_X509_STRICT
    monkeypatch.setattr(ssl, "create_default_context", lambda **_: default)
    context = create_client_context()
    assert not context.verify_flags & ssl.VERIFY_X509_STRICT
    assert context.verify_mode == ssl.CERT_REQUIRED
    assert context.check_hostname
