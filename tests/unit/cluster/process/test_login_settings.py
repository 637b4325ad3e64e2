"""The settings of login back ends, and the audit entries of master users."""

from __future__ import annotations

import json
from unittest import mock

import pytest

from mailraft.cluster.errors import SettingsError
from mailraft.cluster.process import gateway
from mailraft.cluster.process.login_backends import build_login_options
from mailraft.cluster.process.settings import GatewaySettings
from mailraft.gateway.auth.logins import LoginAttempt

HOOK = {"url": "https://app.example.org/login", "secret_file": "secret"}


def build_settings(**values):
    """Return the settings of a gateway with a hook, changed by these values."""
    defaults = {"domains": ["example.org"], "login_backends": ["hook", "store"], "hook": HOOK}
    return GatewaySettings(server="127.0.0.1:7400", name="mx", insecure=True, **defaults | values)


@pytest.mark.parametrize(
    ("values", "message"),
    [
        ({"hook": None}, "hook: this table is required"),
        ({"login_backends": ["store"]}, "must list hook"),
        ({"login_backends": ["hook", "hook"]}, "listed twice"),
        ({"login_backends": []}, "at least 1"),
        ({"domains": []}, "domains: required"),
        ({"master_user_separator": "@"}, "master_user_separator"),
        ({"hook": HOOK | {"url": "http://app.example.org/"}}, "must use https"),
        ({"hook": HOOK | {"url": "https://a:b@app.example.org/"}}, "use secret_file"),
        ({"hook": HOOK | {"url": "http://[::1]/", "ca_file": "ca.pem"}}, "does not use https"),
    ],
)
def test_inconsistent_settings_are_rejected(values, message):
    """A back end cannot be configured halfway, or so that passwords cross a network in clear."""
    with pytest.raises(ValueError, match=message):
        build_settings(**values)


def test_the_hook_is_built_from_its_files(tmp_path):
    """The back ends have the configured order, and an unreadable file names its setting."""
    hook = HOOK | {"secret_file": tmp_path / "secret", "timeout_s": "2s", "recipients": False}
    with pytest.raises(SettingsError, match=r"hook\.secret_file"):
        build_login_options(build_settings(hook=hook))
    hook["secret_file"].write_text("shared\n")
    first, second = build_login_options(build_settings(hook=hook)).backends
    assert (first.name, first.timeout_s, first.knows_recipients, second) == (
        "hook",
        2,
        False,
        "store",
    )
    with pytest.raises(SettingsError, match=r"hook\.ca_file"):
        build_login_options(build_settings(hook=hook | {"ca_file": hook["secret_file"]}))


async def test_a_master_login_is_audited_with_both_names(tmp_path):
    """The audit log names the master user as the caller, and the user as the account."""
    path = tmp_path / "audit.jsonl"
    settings = build_settings(login_backends=["store"], hook=None, audit_file=path)
    stubs = dict.fromkeys(("AsyncClient", "Gateway", "metrics"), mock.DEFAULT)
    with mock.patch.multiple(gateway, **stubs) as mocks:
        gateway.GatewayProcess(settings, "gateway", b"")
    mocks["Gateway"].call_args.args[1].audit(
        LoginAttempt("imap", "alice", "192.0.2.1", "ok", "admin")
    )
    line = json.loads(path.read_text())
    assert (line["method"], line["caller"], line["account"]) == (
        "imap/master_login",
        "admin",
        "alice",
    )
