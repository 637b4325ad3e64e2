"""Tests of the OAuth login of `mail import`."""

from __future__ import annotations

from unittest import mock

import pytest
from imapclient.exceptions import LoginError

from mailraft.cluster.errors import FileError, SettingsError
from mailraft.migrate.sources import imap_login
from mailraft.migrate.sources.imap_login import PASSWORD_VARIABLE, TOKEN_VARIABLE


def run_exchange(secret, *capabilities):
    """Return the mechanism, and the responses to a server that keeps sending challenges."""
    client = mock.Mock(has_capability=capabilities.__contains__)
    imap_login.log_in(client, "imap.example.org", 993, "a,b@example.org", secret)
    mechanism, respond = client.sasl_login.call_args.args
    return mechanism, *(respond(b"") for _ in range(3))


def test_the_token_is_sent_once_and_read_for_each_login(tmp_path):
    """OAUTHBEARER is preferred, an error challenge is acknowledged, and a new token is used."""
    file = tmp_path / "token"
    file.write_text("\ufefffirst\r\n", "utf-8")
    secret = imap_login.obtain_secret("a", None, file)
    assert run_exchange(secret, "AUTH=XOAUTH2", "AUTH=OAUTHBEARER") == (
        "OAUTHBEARER",
        "n,a=a=2Cb@example.org,\1host=imap.example.org\1port=993\1auth=Bearer first\1\1",
        "\1",
        None,
    )
    file.write_text("second")
    expected = ("XOAUTH2", "user=a,b@example.org\1auth=Bearer second\1\1", "", None)
    assert run_exchange(secret, "AUTH=XOAUTH2") == expected
    with pytest.raises(LoginError, match="neither OAUTHBEARER nor XOAUTH2"):
        run_exchange(secret, "AUTH=PLAIN")


def test_the_source_of_the_token_must_be_clear(tmp_path, monkeypatch):
    """Conflicting sources and files with other content are rejected without showing a secret."""
    file = tmp_path / "token"
    with pytest.raises(FileError):
        imap_login.obtain_secret("a", None, file)
    file.write_text('{"access_token":"hidden"}')
    with pytest.raises(SettingsError, match="only the access token") as raised:
        imap_login.obtain_secret("a", None, file)
    assert "hidden" not in str(raised.value)
    with pytest.raises(SettingsError, match="cannot be combined"):
        imap_login.obtain_secret("a", file, file)
    monkeypatch.setenv(TOKEN_VARIABLE, "token")
    assert imap_login.obtain_secret("a", None, None).read() == "token"
    monkeypatch.setenv(PASSWORD_VARIABLE, "password")
    with pytest.raises(SettingsError, match="both set"):
        imap_login.obtain_secret("a", None, None)
