"""Tests files with keys, passwords and settings after an editor has saved them."""

from __future__ import annotations

import io
import json
from concurrent.futures import ThreadPoolExecutor

import grpc
import pytest

from mailraft.cluster.cli.password_input import read_password_line
from mailraft.cluster.errors import SettingsError
from mailraft.cluster.ops.certs import authority
from mailraft.cluster.process import compose, settings
from mailraft.cluster.process.settings.fields import read_secret
from mailraft.migrate.sources.imap_login import obtain_secret
from mailraft.objects.encryption import EncryptionKey, KeyRing
from mailraft.wire.credentials import Credentials
from mailraft.wire.server.access import Role

PHRASE = "a secret of more than thirty-two characters"


@pytest.mark.parametrize(
    "read",
    [
        lambda path: read_secret("hook.secret_file", path),
        lambda path: compose.read_log_key(path).decode(),
        lambda path: obtain_secret("alice", path, None),
    ],
    ids=["setting", "log key", "import"],
)
def test_a_secret_with_a_byte_order_mark_and_crlf(tmp_path, read):
    """Neither the mark nor the line ending becomes part of the secret."""
    path = tmp_path / "secret"
    path.write_text(f"{PHRASE}\n", "utf-8-sig", newline="\r\n")
    assert read(path) == PHRASE


def test_a_password_with_a_byte_order_mark_on_standard_input(monkeypatch):
    """A redirected file sets the password that its user will type."""
    monkeypatch.setattr("sys.stdin", io.StringIO(f"\ufeff{PHRASE}\r\n"))
    assert read_password_line() == PHRASE


def test_certificates_from_a_windows_editor(tmp_path):
    """GRPC accepts the cluster's certificates and keys with a byte order mark and CRLF."""
    authority.ensure(tmp_path, [("mail", Role.NODE)])
    for path in tmp_path.iterdir():
        path.write_text(path.read_text(), "utf-8-sig", newline="\r\n")
    credentials = Credentials(tmp_path, "mail").to_server_credentials()
    server = grpc.server(ThreadPoolExecutor(1))
    assert server.add_secure_port("127.0.0.1:0", credentials)
    server.start()
    server.stop(None).wait()


def test_a_key_file_from_a_windows_editor():
    """The keys and their purpose are unchanged, and UTF-16 is named as the cause of a refusal."""
    keys = KeyRing((EncryptionKey.generate(),), "backups")
    text = keys.encode().decode().replace("\n", "\r\n")
    assert KeyRing.parse(text.encode("utf-8-sig")).encode() == keys.encode()
    with pytest.raises(ValueError, match="UTF-16"):
        KeyRing.parse(text.encode("utf-16"))


@pytest.mark.parametrize(
    "kind", [settings.NodeSettings, settings.RouterSettings, settings.GatewaySettings]
)
def test_no_setting_is_explained_with_a_regular_expression(kind):
    """No setting has a `pattern`, which pydantic would quote in its error."""
    assert '"pattern"' not in json.dumps(kind.model_json_schema())


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ('over_quota_action = "552 Boîte pleine"', "one line of printable ASCII"),
        ('[oauth]\nissuer = "https://a.example"\ndomains = []', r"above the first \[table\]"),
    ],
)
def test_errors_say_what_to_change(tmp_path, text, message):
    """An invalid text and a key that was appended after a table are explained in words."""
    path = tmp_path / "gateway.toml"
    path.write_text(f'server = "127.0.0.1:7400"\n{text}', "utf-8")
    with pytest.raises(SettingsError, match=message):
        settings.load(settings.GatewaySettings, path)
