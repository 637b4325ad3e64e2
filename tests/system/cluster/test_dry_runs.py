"""No command changes the cluster or a file when it is run with --dry-run."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

import gen_docs
from cli_runner import run_line
from local_up import invoke, invoke_json, log_in, run_up
from mailraft.client import Client, Consistency
from mailraft.cluster.backup.stores.key_file import add_key, create_key_file
from mailraft.cluster.backup.stores.opening import open_backup_store

# The arguments with which each command would change something.
ARGUMENTS = {
    "account create": "carol --password-stdin",
    "account update": "alice --max-bytes 1G",
    "account rename": "alice carol",
    "account delete": "alice",
    "account password": "alice --password-stdin",
    "account check-password": "bob@old.test --password-stdin",
    "account disable": "alice",
    "account enable": "dave",
    "account import": "passwd --create",
    "account export": "new-passwd",
    "alias set": "sales@old.test alice",
    "alias delete": "info@old.test",
    "alias import": "virtual",
    "alias export": "new-virtual --domain old.test",
    "group create": "support@old.test --member alice",
    "group add": "staff@old.test alice",
    "group remove": "staff@old.test bob@old.test",
    "group delete": "staff@old.test",
    "share create": "team@old.test --member bob@old.test",
    "share grant": "alice dave --mailbox Work --rights write",
    "share revoke": "alice bob@old.test",
    "admin add": "alice --domain old.test",
    "admin link": "",
    "admin remove": "bob@old.test",
    "admin reset": "bob@old.test",
    "token create": "support --domain old.test",
    "token revoke": "billing",
    "protos": "api",
    "domain add": "added.test --alias-of empty.test",
    "domain set": "empty.test --max-accounts 5",
    "domain suspend": "empty.test",
    "domain resume": "suspended.test",
    "domain remove": "empty.test",
    "domain policy": "--recipient-delimiter +-",
    "domain rename": "old.test new.test",
    "migration start": "empty.test 127.0.0.1:24",
    "migration move": "uma@moving.test --no-import",
    "migration move-back": "uma@moving.test",
    "migration finish": "moved.test",
    "mailbox create": "alice New/Child",
    "mailbox rename": "alice Work New/Work",
    "mailbox set-expiry": "alice Work 30d",
    "mailbox delete": "alice Work",
    "mail deliver": "message.eml --to alice --to carol --create",
    "mail send": "alice outgoing.eml",
    "account sending-limits": "alice --per-day 5",
    "account suppressions": "alice --enable --add zoe@remote.test",
    "mail undelete": "alice --since 1d",
    "mail move": "alice Work all",
    "mail copy": "alice Work all",
    "mail flag": "alice all --add NewKeyword",
    "mail expunge": "--all mailbox INBOX all",
    "mail import": "carol exported --create --keep-uids",
    "mail export": "--all new-export",
    "queue flush": "",
    "queue delete": "5f0c2a9e41d7b368",
    "sieve put": "alice new filters.sieve --activate",
    "sieve activate": "alice spare",
    "out-of-office set": "alice --text Away",
    "out-of-office disable": "alice",
    "sieve deactivate": "alice",
    "sieve delete": "alice spare",
    "sieve run": "alice INBOX --script move.sieve",
    "kick": "alice",
    "setup": "site --host mx1=127.0.0.1 --domain old.test --tls-certificate /missing/fullchain.pem",
    "doctor": "--only delivery --only settings",
    "cluster init": "",
    "node add": "n4 127.0.0.1:1 --write-config n4",
    "node drain": "n3",
    "node set-weight": "n3 2",
    "node rejoin": "old-copy",
    "node undrain": "n3",
    "node decommission": "n3",
    "node remove": "n3 --force",
    "node promote": "n3",
    "shard move": "s1 --from n1",
    "shard split": "s1",
    "shard transfer-leader": "s1",
    "rebalance start": "",
    "rebalance pause": "",
    "rebalance limit": "3",
    "job cancel": "j1",
    "check perf": "",
    "load-test": "",
    "check repair": "",
    "clock rewind": "",
    "index rebuild": "",
    "cold enable": "--after 90d",
    "cold claim": "",
    "cold detach": "",
    "cold pause": "",
    "cold recall": "",
    "backup create": "--store new-store",
    "backup stream": "--store store --keep 1",
    "backup prune": "--store store --keep 1",
    "backup clear-alarms": "",
    "backup create-key": "--key-file new-key",
    "backup rotate-key": "--key-file key",
    "backup retire-key": "{old_key} --store encrypted --key-file key",
    "restore account": "alice --store store --into carol",
    "restore cluster": "--store store",
    "restore packs": "--store store",
    "restore abandon": "",
    "unsafe recover": "",
    "unsafe drop-copies": "",
    "unsafe drop-packs": "",
    "settings set": "concurrent_moves=3",
    "upgrade finalize": "",
    "debug bundle": "",
    "config map": "map.json --node 1=127.0.0.1:1",
    "certs init": "--dir new-certs",
    "certs issue": "extra --dir certs",
    "certs rotate": "--dir certs",
    "certs revoke": "auditor",
    "certs unrevoke": "--serial 1f",
}
# These commands are not possible on an idle cluster of three nodes, and their dry runs say so.
REJECTED = {
    *("queue delete", "node decommission", "node remove", "shard move", "job cancel"),
    *("restore cluster", "node promote", "cold enable", "cluster init"),
}


def test_every_dry_run_has_arguments() -> None:
    """A new command with --dry-run must be added to the test below."""
    assert ARGUMENTS.keys() == {
        path.removeprefix("mailraft ")
        for path, command, _ in gen_docs.list_commands()
        if any("--dry-run" in each.opts for each in command.params)
    }


def _populate() -> None:
    Path("outgoing.eml").write_text("To: bob\n\nHello.\n")
    Path("message.eml").write_text("Subject: one\n\nText\n")
    Path("filters.sieve").write_text("keep;\n")
    Path("move.sieve").write_text('require "fileinto"; fileinto "Work";\n')
    Path("old-copy/db").mkdir(parents=True)
    Path("old-copy/db/CURRENT").touch()
    Path("passwd").write_text("erin:{PLAIN}secret\n")
    Path("virtual").write_text("sales@old.test bob@old.test\n")
    for line in (
        "account create alice --password-stdin",
        "account create bob@old.test --password-stdin",
        "account create dave",
        "account disable dave",
        "alias set info@old.test bob@old.test",
        "mailbox create alice Work",
        "group create staff@old.test --member bob@old.test",
        "share grant alice bob@old.test --mailbox Work --rights read",
        "admin add bob@old.test --domain old.test",
        "token create billing --domain old.test",
        "domain add empty.test",
        "domain add suspended.test",
        "domain suspend suspended.test",
        "migration start moving.test 127.0.0.1:24",
        "migration start moved.test 127.0.0.1:24",
        "account create uma@moving.test",
        *["mail deliver message.eml --to alice"] * 2,
        "mail expunge alice 1 --yes",
        "sieve put alice filters filters.sieve --activate",
        "sieve put alice spare filters.sieve",
        "mail export alice exported --format maildir",
        "certs init --dir certs --nodes 0",
        "certs revoke --serial 1f",
        *["backup create --store store"] * 2,
        "check repair",  # Its dry run fails for a node that has never completed a scrub.
    ):
        invoke(line, stdin="secret\n")


def _create_rotated_store() -> str:
    """Create an empty encrypted store, rotate its key, and return the ID of the old key."""
    old_key = create_key_file(Path("key")).current.id
    open_backup_store("encrypted", Path("key"), create=True)
    add_key(Path("key"))
    return old_key


def _read_cluster(client: Client) -> list[Any]:
    state: list[Any] = [sorted(map(str, client.list_aliases()))]
    accounts = client.list_accounts(consistency=Consistency.LINEARIZABLE)
    for each in sorted(accounts, key=lambda account: account.account_id):
        name = each.account_id
        if name == "alice":  # The gateway records the test's own login in the background.
            each.ClearField("last_login_time_ms")
        state += [each, client.export_passwords(name), list(client.list_documents(name, ""))]
    cluster_map = client.cluster_map()
    state += [list(cluster_map.nodes), [list(each.replicas) for each in cluster_map.shards]]
    listings = "job list", "group list", "share list alice", "admin list", "token list"
    state.append(list(cluster_map.revocations))
    return [*state, invoke_json("settings get"), *map(invoke_json, listings)]


def _read_files(root: Path) -> dict[Path, object]:
    """Return the state of all files except those of the running processes."""
    return {
        path: (path.lstat().st_mtime_ns, path.read_bytes() if path.is_file() else None)
        for top in root.iterdir()
        if top.name != ".mailraft"
        for path in (top, *top.rglob("*"))
    }


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_dry_runs_change_nothing(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Accounts, aliases, the map, settings, jobs, files and connections all stay as they were."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "config"))
    failures = {}
    with run_up(tmp_path, nodes=3, web=True) as addresses:
        _populate()
        old_key = _create_rotated_store()
        with (
            Client(addresses["router"], certs=addresses["certs"], name="admin") as client,
            log_in(addresses["imap"], "alice", "secret") as imap,
        ):
            before = _read_cluster(client), _read_files(tmp_path)
            for name, arguments in ARGUMENTS.items():
                result = run_line(
                    f"{name} {arguments.format(old_key=old_key)} --dry-run", "other\n"
                )
                if result.exit_code:
                    failures[name] = result.output
                assert (_read_cluster(client), _read_files(tmp_path)) == before, name
                assert imap.noop()[0] == "OK", name
    assert failures.keys() == REJECTED, "\n".join(map(str, failures.items()))
