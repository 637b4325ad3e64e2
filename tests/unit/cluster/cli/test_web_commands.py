"""Tests of `mailraft admin` and `mailraft token`."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from cli_runner import run_line
from served_node import serve_node

pytestmark = pytest.mark.slow
PAGE = (Path(__file__).parents[4] / "docs/reference/json.md").read_text("utf-8")


@pytest.fixture(autouse=True)
def _node(tmp_path, monkeypatch, request):
    monkeypatch.chdir(tmp_path)
    Path("node").mkdir()
    Path("key").write_text("ab" * 32)
    with serve_node(tmp_path / "node", getattr(request, "param", None)) as address:
        monkeypatch.setenv("MAILRAFT_SERVER", address)
        monkeypatch.setenv("MAILRAFT_INSECURE", "1")
        yield


def run(line, status=0):
    """Run a command, and return its JSON output or else its error."""
    result = run_line(f"{line} --json --key-file key")
    assert result.exit_code == status, result.output
    return json.loads(result.stdout or result.stderr.splitlines()[-1])


def change(line, status=0):
    """Run a command after its dry run, which must change nothing."""
    before = run("admin list"), run("token list"), run("admin link --revoke --dry-run")
    run(f"{line} --dry-run", status)
    assert (run("admin list"), run("token list"), run("admin link --revoke --dry-run")) == before
    return run(line, status)


def test_tokens():
    """A token is printed once, listed without its secret, and revoked even under another key."""
    created = change("token create billing --domain Example.org --expires 1d")
    assert created.pop("token").startswith("mailraft_billing_")
    assert created["domains"] == ["example.org"]
    assert created["expire_time_ms"] - created["created_time_ms"] == 86_400_000
    assert run("token list") == [created | {"expired": False}]
    assert "already exists" in str(run("token create billing", 1))
    for invalid in ("a/b", "a --domain ''", "a --expires 2020-01-01", "a --max-accounts 1"):
        assert run_line(f"token create {invalid} --key-file key").exit_code == 2
    assert len(run_line("token create plain --key-file key").stdout.split()) == 1
    Path("key").write_text("cd" * 32)
    assert "billing is not valid" in run_line("token list --key-file key").stderr
    change("token revoke billing")
    run("token revoke billing", 4)


def test_admins_and_links():
    """The listing follows the changes, and reports an admin whose account was renamed."""
    assert change("admin link --url https://a.example/")["link"].startswith("https://a.example/l")
    assert change("admin link --revoke") == {"revoked": 1}
    assert "--url" in str(run("admin link", 2))
    for command in ("add", "reset", "remove"):
        run(f"admin {command} anna@example.org", 4)
    run_line("account create anna@example.org")
    change("admin add anna@example.org --domain example.org --max-accounts 50")
    assert json.dumps(run("admin list")) in PAGE
    change("admin reset anna@example.org")
    assert run_line("account delete $web --yes").stderr.count("cannot be deleted")
    assert "admin add" in run_line("account rename anna@example.org ann@example.org --yes").stderr
    assert "no longer an admin" in run_line("admin list --key-file key").stderr
    change("admin remove anna@example.org")
    assert not run_line("admin list --key-file key").stderr


def list_managed_domains():
    """Return the domains of each token and admin."""
    holders = run("token list") + run("admin list")
    return {each.get("name") or each["account_id"]: each["domains"] for each in holders}


def test_a_domain_rename_revokes_the_authority_over_the_old_domain():
    """No token or admin keeps the old domain or gains the new one, and each loss is reported."""
    for name, options in (
        ("only", "--domain old.test"),
        ("both", "--domain old.test --domain other.test --max-accounts 5"),
        ("global", ""),
    ):
        run_line(f"account create {name}@other.test")
        run(f"admin add {name}@other.test {options}")
        run(f"token create {name} {options}")
    run_line("account create anna@old.test")
    run("admin add anna@old.test --domain old.test")
    command = "domain rename OLD.test new.test --yes"
    before, token = list_managed_domains(), run("token list")[0]

    refused = run_line(command)
    assert refused.exit_code == 2, list_managed_domains()
    assert "--key-file" in refused.stderr
    warnings = run_line(f"{command} --key-file key --dry-run").stderr
    for name in ("token only", "token both", "admin only@", "admin both@", "anna@new.test"):
        assert name in warnings
    assert "global" not in warnings
    assert list_managed_domains() == before

    run(command)
    assert list_managed_domains() == {
        "both": ["other.test"],
        "both@other.test": ["other.test"],
        "global": None,
        "global@other.test": None,
    }
    assert run("token list")[0] == token | {"domains": ["other.test"]}


@pytest.mark.parametrize(
    ("creation", "removal"),
    [
        ("token create panel", "token revoke panel"),
        ("admin add bob@other.test", "admin remove bob@other.test"),
    ],
)
def test_a_domain_rename_refuses_a_wrong_web_key(creation, removal):
    """Nothing is renamed while a record may keep the domain, and the suggested command helps."""
    for name in ("anna@old.test", "bob@other.test"):
        run_line(f"account create {name}")
    run(f"{creation} --domain old.test")
    Path("key").write_text("cd" * 32)
    command = "domain rename old.test new.test --yes"
    refused = run_line(f"{command} --key-file key")
    assert refused.exit_code == 2
    assert f"mailraft {removal}" in refused.stderr
    assert "new.test" not in run_line("account list").stdout
    run(removal)
    assert run(command)["accounts"] == ["anna@new.test"]


@pytest.mark.parametrize("_node", [4], indirect=True)
def test_an_unfinished_upgrade_is_reported():
    """No record is stored while a node may run that lets gateways write it."""
    assert "feature level 5" in str(run("token create billing", 1))
