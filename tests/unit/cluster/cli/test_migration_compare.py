"""Tests of the comparison of both servers, alone and at the end of a move."""

from __future__ import annotations

import json
import sqlite3
from argparse import Namespace
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import pytest
from tests.driver.trial import Trial
from tests.sim.migration_model import run as model_test
from tests.sim.migration_model.model import ModelFolder, ModelMailbox, ModelMessage
from tests.sim.migration_model.servers import ACCOUNT, NewServer, OldServer

from mailraft.accounts.administration.account_moves import AccountMove
from mailraft.cluster.cli.mail import migration_compare
from mailraft.cluster.cli.mail.migration_source import OldMailboxes
from mailraft.migrate.comparison.digests import ContentDigests
from mailraft.migrate.comparison.tables import ComparisonTables
from mailraft.migrate.sources import imap

over_imap = pytest.mark.parametrize("site", ["imap"], indirect=True)
over_both = pytest.mark.parametrize("site", ["maildir", "imap"], indirect=True)


class ImportedSite:
    """An account that has been imported, without a started migration."""

    def __init__(self, old: OldServer, new: NewServer) -> None:
        self.old = old
        self.new = new
        self.inbox = ModelFolder(100)
        for number in range(1, 8):
            self.inbox.add(ModelMessage.create(number))
        folders = {"INBOX": self.inbox, "Work/Plans": ModelFolder(200), "Büro": ModelFolder(300)}
        scripts = {"main": b'require "fileinto"; fileinto "INBOX.Work.Plans";', "spare": b"keep;"}
        self.mailbox = ModelMailbox(folders, scripts, "main")
        self._options = f"{old.options} --state {old.home.parent}/%n.state"
        self.publish()
        new.client.create_account(ACCOUNT)
        new.run(f"mail import --all {old.source} {self._options} --keep-uids")

    def publish(self) -> None:
        """Apply the changes of the model to the old server."""
        self.old.publish(self.mailbox)

    def run_compare(self, options: str = ""):
        """Run the comparison for all accounts."""
        line = f"migration compare --all --from {self.old.source} {self.old.options} {options}"
        return self.new.try_run(line)

    def compare(self, options: str = "") -> list[tuple[str, str, int]]:
        """Return the kind, the name and the UID of each difference."""
        result = self.run_compare(f"-o json {options}")
        [account] = json.loads(result.stdout)["accounts"]
        assert result.exit_code == bool(account["differences"])
        return [(each["kind"], each["name"], each["uid"]) for each in account["differences"]]

    def move(self, options: str = ""):
        """Start the migration, and try to move the account."""
        self.new.run("migration start example.org 127.0.0.1:24 --existing-accounts not-moved")
        line = f"migration move {ACCOUNT} --from {self.old.source} {self._options} --wait 0"
        return self.new.try_run(f"{line} {options}")


@pytest.fixture
def site(request, tmp_path):
    """Yield a site whose servers agree."""
    uses_imap = getattr(request, "param", "") == "imap"
    with model_test.open_servers(tmp_path, uses_imap=uses_imap) as servers:
        yield ImportedSite(*servers)


@over_imap
def test_the_cache_and_the_token_reach_the_source(site, tmp_path, monkeypatch):
    """A second comparison downloads nothing, and a token file takes the place of a password."""
    assert site.compare(f"--cache {tmp_path}/cache") == []
    monkeypatch.setattr(imap.ImapSource, "_read", Mock(side_effect=AssertionError))
    assert site.compare(f"--cache {tmp_path}/cache") == []
    (tmp_path / "token").write_text("t0ken")
    options = f"--from {site.old.source} --token-file {tmp_path}/token"
    site.new.run("migration start example.org 127.0.0.1:24 --existing-accounts not-moved")
    for command in ("compare", f"move --wait 0 --state {tmp_path}/state"):
        result = site.new.try_run(f"migration {command} {ACCOUNT} {options}")
        assert "neither OAUTHBEARER nor XOAUTH2" in " ".join(result.output.split())


@over_both
def test_each_difference_is_named_and_nothing_is_changed(site):
    """Adapted scripts, parent mailboxes, default mailboxes and line endings are no differences."""
    messages = site.inbox.messages
    messages[1] = replace(messages[1], raw=messages[1].raw.replace(b"\r\n", b"\n"))
    site.publish()
    site.new.run(f"mailbox create {ACCOUNT} Drafts --role drafts")
    assert site.compare() == []
    site.new.client.append(ACCOUNT, [messages[1].raw])
    messages[2] = replace(messages[2], flags=frozenset({"\\Deleted"}))
    messages[3] = replace(messages[3], raw=messages[3].raw.swapcase())
    messages[4] = replace(messages[4], received_s=1_600_000_000)
    site.inbox.uid_next = 20
    site.inbox.add(messages.pop(5))
    site.mailbox.folders["New"] = site.mailbox.folders.pop("Büro")
    site.mailbox.folders["New"].add(messages.pop(6))
    site.mailbox.folders["Work/Plans"] = ModelFolder(201, subscribed=False)
    site.mailbox.scripts = {"main": b"discard;", "other": b"keep;"}
    site.mailbox.active = "other"
    site.publish()

    def read_both_servers():
        files = {each: each.stat().st_mtime_ns for each in site.old.home.parent.rglob("*")}
        return files, site.new.read()

    before = read_both_servers()
    missing = [("missing-message", "INBOX", 3), ("missing-script", "other", 0)]
    assert site.compare() == [
        *missing,
        ("missing-folder", "New", 0),
        ("inactive-script", "other", 0),
        ("uid-conflict", "INBOX", 0),
        ("uid-conflict", "INBOX", 20),
        ("duplicate-message", "INBOX", 8),
        ("stale-message", "INBOX", 3),
        ("active-script", "main", 0),
        ("changed-script", "main", 0),
        ("extra-script", "spare", 0),
        ("extra-folder", "Büro", 0),
        ("moved-message", "New", 1),
        ("new-uid", "Work/Plans", 0),
        ("flags", "INBOX", 2),
        ("date", "INBOX", 4),
        ("subscription", "Work/Plans", 0),
    ]
    assert site.compare("--missing-only") == missing
    assert read_both_servers() == before


@over_imap
def test_the_result_says_what_was_not_read(site):
    """The copy of an unreadable message is not taken for a deleted one."""
    site.old.imap.refused = {2}
    assert site.compare() == [("unreadable", "INBOX, UID 2", 0), ("extra-message", "INBOX", 2)]
    assert "not compared: Sieve scripts" in site.run_compare("--sieve ''").stdout


@pytest.mark.parametrize("format_", ["mbox", "maildir", "eml", "thunderbird"])
def test_every_file_format_agrees_with_its_import(site, tmp_path, format_):
    """This includes identical messages, and one that is too large for a page of bodies."""
    large = b"Subject: 8\r\n\r\n" + b"From here\r\n>From there\r\n" * 12_000
    site.new.client.append(ACCOUNT, [site.inbox.messages[1].raw, large])
    site.new.run(f"mail export {ACCOUNT} {tmp_path}/export --format {format_}")
    site.new.run(f"mail import copy {tmp_path}/export --create --keep-uids")
    result = site.new.run(f"migration compare copy --from {tmp_path}/export")
    assert result.stdout.split()[-3:] == ["copy", "9", "0"]


def test_the_json_output_is_bounded_and_as_documented(site, monkeypatch):
    """Further differences go to standard error. An account without a source is a failure."""
    monkeypatch.setattr(migration_compare, "JSON_DIFFERENCES_MAX", 1)
    site.new.client.create_account("bert@example.org")
    site.new.run(f"sieve deactivate {ACCOUNT}")
    site.new.run(f"sieve delete {ACCOUNT} spare")
    result = site.run_compare("-o json")
    assert "inactive-script: main" in result.stderr
    page = (Path(__file__).parents[4] / "docs/reference/json.md").read_text("utf-8")
    section = page.partition("## mailraft migration compare\n")[2]
    documented = section.split("```")[1].removeprefix("json")

    def keep_names(fields):
        return [(name, value if name in nested else None) for name, value in fields]

    nested = ("accounts", "differences", "failed")
    structure = json.loads(result.stdout, object_pairs_hook=keep_names)
    assert structure == json.loads(documented, object_pairs_hook=keep_names)


def test_a_move_stops_at_a_loss_that_the_import_cannot_see(site):
    """With --allow-skipped, it still names the difference."""
    site.inbox.messages[3] = replace(site.inbox.messages[3], raw=b"Subject: 99999\r\n\r\nText\r\n")
    site.publish()
    for options, status, stage in (("", 1, "not-moved"), ("--allow-skipped", 0, "moved")):
        result = site.move(options)
        assert "missing-message: INBOX, UID 3" in result.stderr
        assert (result.exit_code, site.new.read_stage()) == (status, stage)


def test_a_move_names_additions_and_reads_no_content_while_mail_is_held(site, monkeypatch):
    """An out-of-office reply that the user has set in mailraft does not stop the move."""
    site.new.run(f"sieve put {ACCOUNT} away --activate", 'require "vacation"; vacation "Away";')
    hold = AccountMove.hold

    async def hold_and_forbid_reads(move):
        await hold(move)
        monkeypatch.delattr(ContentDigests, "add")

    monkeypatch.setattr(AccountMove, "hold", hold_and_forbid_reads)
    result = site.move()
    assert result.exit_code == 0
    assert "extra-script: away" in result.stderr


def test_a_delivery_after_the_last_import_is_not_accepted_as_a_difference(site, monkeypatch):
    """The move imports it, even with --allow-skipped."""
    compare = OldMailboxes.compare
    numbers = [9, 8]

    async def deliver_and_compare(*arguments):
        if numbers:
            site.inbox.add(ModelMessage.create(numbers.pop()))
            site.publish()
        return await compare(*arguments)

    monkeypatch.setattr(OldMailboxes, "compare", deliver_and_compare)
    assert site.move("--allow-skipped").exit_code == 0
    assert site.new.read().folders["INBOX"] == site.inbox


def test_a_comparison_that_fails_moves_nobody(site, monkeypatch):
    """The error names the remedy for a full temporary directory."""
    full = Mock(side_effect=sqlite3.OperationalError("database or disk is full"))
    monkeypatch.setattr(ComparisonTables, "add_message", full)
    assert "TMPDIR" in site.move("--allow-skipped").stderr
    assert site.new.read_stage() == "not-moved"


@pytest.mark.slow
@pytest.mark.timeout(180)
@pytest.mark.parametrize("seed", [1, 2, 3])
def test_random_migrations_agree_with_the_model(tmp_path, seed):
    """The suite `migration-model` runs more seeds."""
    trial = Trial(seed, Namespace(steps=20, without_comparison=False), tmp_path)
    model_test.run(trial)
    assert trial.violations == []


@pytest.mark.slow
def test_the_model_fails_without_the_comparison(tmp_path):
    """A move then succeeds with a difference that it does not name."""
    # Not every history has a difference, and each change of the commands changes the histories.
    for seed in range(10):
        directory = tmp_path / str(seed)
        directory.mkdir()
        trial = Trial(seed, Namespace(steps=20, without_comparison=True), directory)
        model_test.run(trial)
        if trial.violations:
            break
    assert "not named" in trial.violations[0].description
