"""Tests of the account, mailbox and mail commands against a real node."""

from __future__ import annotations

import json
import threading
from collections.abc import Iterator
from itertools import count
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from typer.testing import CliRunner, Result

from mailraft.accounts.copy.mirror import AccountMirror
from mailraft.accounts.renaming import protocol
from mailraft.client import Client, NewMessage
from mailraft.cluster.cli import app
from mailraft.cluster.cli.mail import change
from mailraft.cluster.cli.mail.mailbox import complete
from mailraft.cluster.errors import ExitCode
from mailraft.node.services.reading import snippets
from served_node import serve_node

BOB, CAROL = "Bob <bob@example.org>", "Carol <carol@example.org>"
_numbers = count(1)


class Shell:
    """Runs CLI commands for one account, which starts with ten messages in its INBOX."""

    def __init__(self, address: str, account: str) -> None:
        self.account, self.client = account, Client(address, insecure=True)
        self._options = ("--server", address, "--insecure")

    def run(self, *words: str, status: ExitCode = ExitCode.OK) -> Result:
        """Run a command and assert its exit status."""
        result = CliRunner().invoke(app, [*words, *self._options])
        assert result.exit_code == status, (words, result.output, result.exception)
        return result

    def line(self, *words: str) -> str:
        """Run a command and return its output without the final newline."""
        return self.run(*words).stdout.rstrip("\n")

    def json(self, *words: str) -> Any:
        """Run a command with --json and return the parsed output."""
        return json.loads(self.run(*words, "--json").stdout)

    def run_failing(self, *words: str, status: ExitCode = ExitCode.USAGE) -> str:
        """Run a command that must fail, and return its error output."""
        return self.run(*words, status=status).stderr

    def search(self, *query: str) -> list[int]:
        """Search the account and return the sorted numbers of the matching messages."""
        result = self.json("mail", "search", self.account, *query)
        assert not result["more"]
        return sorted(int(each["subject"].split()[-1]) for each in result["messages"])


def build_message(number: int) -> bytes:
    """Return a numbered message. Odd numbers are from Bob, and numbers above 5 have a long body."""
    sender = BOB if number % 2 else CAROL
    return f"From: {sender}\r\nSubject: mail {number}\r\n\r\n{'x' * 2000 * (number > 5)}".encode()


@pytest.fixture(scope="module")
def address(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """Yield the address of a node that all tests in this module share."""
    with serve_node(tmp_path_factory.mktemp("node")) as served_address:
        yield served_address


@pytest.fixture
def shell(address: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Shell]:
    """Yield a Shell for a new account, in an empty working directory."""
    monkeypatch.chdir(tmp_path)
    created = Shell(address, f"user{next(_numbers)}")
    with created.client as client:
        client.create_account(created.account)
        client.append(
            created.account, [NewMessage(build_message(number)) for number in range(1, 11)]
        )
        yield created


# ---- accounts


@pytest.mark.slow
def test_the_lifecycle_of_an_account(shell: Shell) -> None:
    """An account can be created, updated and listed, and deleting it requires confirmation."""
    shell.run("account", "create", "team-1", "--max-bytes", "5G")
    assert shell.json("account", "show", "team-1")["max_bytes"] == 5 * 1024**3
    result = shell.line("account", "update", "team-1", "--max-messages", "7", "--dry-run")
    assert result == f"dry run: team-1 max_bytes={5 * 1024**3} max_messages=7"
    result = shell.json("account", "update", "team-1", "--max-bytes", "0", "--max-messages", "7")
    assert (result["max_bytes"], result["max_messages"]) == (0, 7)
    shell.run("account", "update", "team-1", "--undelete-window", "2w")
    assert shell.client.get_account("team-1").undelete_window_ms == 14 * 86_400_000
    assert "nothing to change" in shell.run_failing("account", "update", "team-1")
    assert "is not a size" in shell.run_failing(
        "account", "update", "team-1", "--max-bytes", "much"
    )
    assert [each["account"] for each in shell.json("account", "list", "team-*")] == ["team-1"]
    assert shell.account in shell.run("account", "list").stdout
    assert "NOT_CONFIRMED" in shell.run_failing("account", "delete", "team-1")
    assert shell.line("account", "delete", "team-1", "--dry-run").startswith("dry run: deleted")
    assert shell.line("account", "delete", "team-1", "--yes") == "deleted team-1 messages=0"
    shell.run_failing("account", "delete", "team-1", "--yes", status=ExitCode.NOT_FOUND)


@pytest.mark.slow
def test_rename(shell: Shell, monkeypatch: pytest.MonkeyPatch) -> None:
    """A rename copies the entire account, including changes that are made during the copy."""
    account, new, client = shell.account, f"{shell.account}-new", shell.client
    ids = {each.memberships[0].uid: each.id for each in client.iter_messages(account)}
    shell.run("account", "update", account, "--max-messages", "500")
    shell.run("mailbox", "create", account, "Trash/Old")
    shell.run("mailbox", "create", account, "Gesendet", "--role", "sent")
    shell.run("mail", "copy", account, "Trash/Old", "1:2")
    shell.run("mail", "move", account, "Trash/Old", "3")
    shell.run("mail", "flag", account, "4:5", "--add", "seen", "--add", "deleted")
    assert "NOT_CONFIRMED" in shell.run_failing("account", "rename", account, new)
    taken = ("account", "rename", account, account, "--yes")
    assert "ACCOUNT_EXISTS" in shell.run_failing(*taken, status=ExitCode.FAILED)

    def change() -> None:
        late = client.create_mailbox(account, "Late")
        client.move_messages(account, [ids[6]], late.id, source="INBOX")
        client.append(account, [build_message(12)], late.id)
        client.modify_keywords(account, [ids[7]], add=["work"])
        client.expunge_messages(account, [ids[8]])

    def undo() -> None:
        client.delete_mailbox(account, client.find_mailbox(account, "Gesendet").id)
        client.update_mailbox(account, client.find_mailbox(account, "Late").id, name="Later")

    interleaved = [undo, change, lambda: client.deliver(build_message(11), to=[account])]
    follow = AccountMirror.catch_up

    async def catch_up_and_interleave(self: AccountMirror) -> str:
        state = await follow(self)
        if interleaved:
            interleaved.pop()()
        return state

    monkeypatch.setattr(AccountMirror, "catch_up", catch_up_and_interleave)
    monkeypatch.setattr(protocol, "FREEZE_MS", 0)  # The last changes come after it has expired.
    assert (
        shell.line("account", "rename", account, new, "--yes")
        == f"renamed {account}→{new} messages=11"
    )
    shell.run_failing("account", "show", account, status=ExitCode.NOT_FOUND)
    shell.account = new
    assert shell.json("account", "show", new)["max_messages"] == 500
    assert shell.search("all") == [*range(1, 8), *range(9, 13)]
    assert shell.search("in", "Trash/Old") == [1, 2, 3]
    assert shell.search("in", "INBOX") == [1, 2, 4, 5, 7, 9, 10, 11]
    assert shell.search("seen") == shell.search("deleted") == [4, 5]
    assert shell.search("keyword", "work") == [7]
    paths = [each["mailbox"] for each in shell.json("mailbox", "list", new)]
    assert paths == ["INBOX", "Later", "Trash", "Trash/Old"]


# ---- mailboxes


@pytest.mark.slow
def test_mailboxes_by_their_paths(shell: Shell) -> None:
    """Missing parent mailboxes are created, and children are renamed and deleted with their
    parent.
    """
    account = shell.account
    assert (
        shell.line("mailbox", "create", account, "Archive/2026")
        == f"created {account} Archive/2026"
    )
    shell.run("mailbox", "create", account, "Papierkorb", "--role", "trash")
    assert "is not one of" in shell.run_failing("mailbox", "create", account, "X", "--role", "bin")
    shell.run("mailbox", "create", account, "X/Y", "--dry-run")
    result = shell.line("mailbox", "rename", account, "archive", "Old/Archive")
    assert result == f"renamed {account} Archive→Old/Archive"
    assert "below itself" in shell.run_failing("mailbox", "rename", account, "Old", "Old/Older")
    listed = shell.json("mailbox", "list", account)
    assert [each["mailbox"] for each in listed] == [
        *("INBOX", "Old", "Old/Archive", "Old/Archive/2026", "Papierkorb")
    ]
    assert (listed[0]["messages"], listed[4]["role"]) == (10, "trash")
    assert "--recursive" in shell.run_failing(
        "mailbox", "delete", account, "Old", status=ExitCode.FAILED
    )
    shell.run("mail", "copy", account, "Old/Archive/2026", "1:3")
    assert "NOT_CONFIRMED" in shell.run_failing("mailbox", "delete", account, "Old", "-r")
    result = shell.line("mailbox", "delete", account, "Old", "-r", "--yes")
    assert result == f"deleted {account} Old messages=3"
    assert [each["mailbox"] for each in shell.json("mailbox", "list", account)] == [
        "INBOX",
        "Papierkorb",
    ]
    assert shell.search("all") == [*range(1, 11)]


def test_paths_are_completed(shell: Shell, address: str) -> None:
    """Shell completion offers the account's mailbox paths, and nothing for an unknown account."""
    shell.run("mailbox", "create", shell.account, "Archive/2026")
    params: dict[str, Any] = {"server": address, "certs": None, "insecure": True}
    context: Any = SimpleNamespace(params=params | {"account": shell.account})
    assert complete(context) == ["INBOX", "Archive", "Archive/2026"]
    context.params["account"] = "nobody"
    assert complete(context) == []


def test_a_second_inbox_is_rejected(shell: Shell) -> None:
    """Neither create nor rename can make a second top-level INBOX, but a child may have that
    name.
    """
    account = shell.account
    command = ("mailbox", "create", account, "Inbox")
    assert "MAILBOX_EXISTS" in shell.run_failing(*command, status=ExitCode.FAILED)
    shell.run("mailbox", "create", account, "Work/inbox")
    command = ("mailbox", "rename", account, "Work/inbox", "inbox")
    assert "MAILBOX_EXISTS" in shell.run_failing(*command, status=ExitCode.FAILED)


def test_an_unknown_mailbox(shell: Shell) -> None:
    """The error for an unknown mailbox suggests the closest name and the command that lists all."""
    shell.run("mailbox", "create", shell.account, "Archive")
    for words in (("mail", "list"), ("mailbox", "delete")):
        result = shell.run_failing(*words, shell.account, "Archiv", status=ExitCode.NOT_FOUND)
        assert "did you mean 'Archive'?" in result
        assert "mailraft mailbox list" in result


# ---- messages


@pytest.mark.slow
def test_json_is_as_documented(shell: Shell) -> None:
    """The JSON output has exactly the fields that docs/reference/json.md documents, in the same
    order.
    """
    page = (Path(__file__).parents[4] / "docs/reference/json.md").read_text("utf-8")
    shell.run("mailbox", "create", shell.account, "Work")
    for words in (("account", "list"), ("mailbox", "list"), ("mail", "list"), ("mail", "search")):
        command = " ".join(words)
        text = page.partition(f"## mailraft {command}\n")[2].partition("```json\n")[2]
        documented = json.loads(text.partition("```")[0])
        result = shell.json(*words, *([] if words[0] == "account" else [shell.account]))
        if isinstance(documented, dict):
            assert list(result) == list(documented), command
            documented, result = documented["messages"], result["messages"]
        assert list(result[0]) == list(documented[0]), command


@pytest.mark.slow
def test_search_with_snippets(shell: Shell, monkeypatch: pytest.MonkeyPatch) -> None:
    """`mail search --snippets` marks the matches, and says so if a node returns no snippets."""
    raw = "Subject: Grüße\r\n\r\nViele \x1b Grüße".encode()
    shell.client.append(shell.account, [raw])
    command = ("mail", "search", shell.account, "text", "grusse", "--snippets")
    assert shell.line(*command).endswith("Viele \N{REPLACEMENT CHARACTER} «Grüße»")
    [message] = shell.json(*command)["messages"]
    assert message["snippet"]["subject"] == {
        "text": "Grüße",
        "matches": [[0, 5]],
        "has_text_before": False,
        "has_text_after": False,
    }
    monkeypatch.setattr(snippets, "SNIPPETS_MAX", 2)
    result = shell.json(*command[:3], "subject", "mail", "--snippets", "--limit", "5")
    assert result["more"]
    assert [each["snippet"]["body"] for each in result["messages"]] == [None] * 5
    assert "not IDs or UIDs" in shell.run_failing(*command[:3], "1", "--snippets")

    async def ignore_request(_request, response, *_):
        return len(response.messages)

    monkeypatch.setattr(snippets, "add_snippets", ignore_request)
    assert "older than 0.5.0" in shell.run(*command).stderr
    assert shell.json(*command)["messages"][0]["snippet"] is None


@pytest.mark.slow
def test_search(shell: Shell) -> None:
    """`mail search` accepts conditions, IDs and UIDs, and reports when --limit truncates the
    result.
    """
    account = shell.account
    assert shell.search("from", "bob", "smaller", "1k") == [1, 3, 5]
    assert shell.search("or subject 'mail 2' from carol", "larger", "1k") == [6, 8, 10]
    assert shell.search("2:4") == [2, 3, 4]
    [first] = shell.json("mail", "search", account, "1")["messages"]
    assert shell.search(first["id"]) == [1]
    assert first["mailboxes"] == ["INBOX"]
    result = shell.run("mail", "search", account, "all", "--limit", "3")
    assert len(result.stdout.splitlines()) == 4
    assert "more than 3" in result.stderr
    assert shell.search("from", "nobody") == []
    for nothing in ("99", "Mvv"):
        shell.run_failing("mail", "search", account, nothing, status=ExitCode.NOT_FOUND)


@pytest.mark.slow
def test_fetch_by_uid(shell: Shell) -> None:
    """`mail fetch` accepts a UID in the INBOX or in the mailbox given with --mailbox."""
    shell.run("mailbox", "create", shell.account, "Archive")
    shell.run("mail", "move", shell.account, "Archive", "9")
    assert "Subject: mail 2" in shell.run("mail", "fetch", shell.account, "2").stdout
    result = shell.run("mail", "fetch", shell.account, "1", "--mailbox", "archive").stdout
    assert "Subject: mail 9" in result
    shell.run_failing("mail", "fetch", shell.account, "9", status=ExitCode.NOT_FOUND)


@pytest.mark.slow
def test_move_and_copy(shell: Shell, monkeypatch: pytest.MonkeyPatch) -> None:
    """Move and copy work in batches on the initial matches, and repeating a move changes
    nothing.
    """
    monkeypatch.setattr(change, "BATCH_SIZE", 2)
    account = shell.account
    shell.run("mailbox", "create", account, "Archive")
    result = shell.line("mail", "move", account, "Archive", "from", "bob", "--dry-run")
    assert result == f"dry run: moved {account} messages=5 mailbox=Archive"
    assert shell.line("mail", "move", account, "Archive", "from", "bob") == result.removeprefix(
        "dry run: "
    )
    assert "messages=0" in shell.line("mail", "move", account, "Archive", "from", "bob")
    assert shell.search("in", "Archive") == [1, 3, 5, 7, 9]
    result = shell.json("mail", "copy", account, "inbox", "in", "Archive", "larger", "500")
    assert result == {"account": account, "copied": 2, "mailbox": "INBOX", "dry_run": False}
    assert shell.search("in", "INBOX") == [2, 4, 6, 7, 8, 9, 10]
    result = shell.run_failing("mail", "move", account, "Nowhere", "all", status=ExitCode.NOT_FOUND)
    assert "'Nowhere'" in result


def test_flags(shell: Shell) -> None:
    r"""`mail flag` accepts every spelling of a flag, and treats \Deleted like the others."""
    account = shell.account
    shell.run("mail", "flag", account, "1:4", "--add", "\\Seen", "--add", "Work")
    assert shell.search("seen") == shell.search("keyword", "work") == [1, 2, 3, 4]
    shell.run(
        "mail", "flag", account, "seen", "from", "bob", "--remove", "$seen", "--add", "deleted"
    )
    assert (shell.search("seen"), shell.search("deleted")) == ([2, 4], [1, 3])
    assert "work,deleted" in shell.run("mail", "list", account).stdout
    assert "no flag was specified" in shell.run_failing("mail", "flag", account, "1")
    assert "both" in shell.run_failing(
        "mail", "flag", account, "1", "--add", "seen", "--remove", "\\Seen"
    )


@pytest.mark.slow
def test_expunge(shell: Shell) -> None:
    """`mail expunge` needs confirmation, and affects the named mailbox or else all mailboxes."""
    account = shell.account
    shell.run("mailbox", "create", account, "Copies")
    shell.run("mail", "copy", account, "Copies", "1:4")
    assert "NOT_CONFIRMED" in shell.run_failing("mail", "expunge", account, "1:2")
    assert shell.line("mail", "expunge", account, "in", "Copies", "1:2", "--yes").endswith(
        "messages=2"
    )
    assert shell.search("in", "Copies") == [3, 4]
    assert shell.search("from", "bob") == [1, 3, 5, 7, 9]
    assert shell.line("mail", "expunge", account, "from", "bob", "--yes").endswith("messages=5")
    assert shell.search("all") == [2, 4, 6, 8, 10]
    assert shell.line("mail", "expunge", account, "from", "bob").endswith("messages=0")
    shell.run("mail", "undelete", account, "--since", "1h", "--mailbox", "inbox")
    assert shell.search("in", "INBOX") == [*range(1, 11)]
    assert shell.search("in", "Copies") == [3, 4]
    assert shell.run_failing("mail", "expunge", account)


def test_undelete_a_mailbox(shell: Shell) -> None:
    """`mail undelete --mailbox` restores a deleted mailbox, and its dry run lists the subjects."""
    account = shell.account
    shell.run("mailbox", "create", account, "Work")
    shell.run("mail", "move", account, "Work", "1:2")
    shell.run("mailbox", "delete", account, "Work", "--yes")
    undelete = ("mail", "undelete", account, "--mailbox", "Work")
    rows = [line.split() for line in shell.line(*undelete, "--dry-run").splitlines()]
    assert ["Work", "2", "yes"] in rows
    assert [(row[0], row[-1]) for row in rows[-2:]] == [("Work", "1"), ("Work", "2")]
    assert shell.json(*undelete)["mailboxes"] == [
        {"mailbox": "Work", "messages": 2, "created": True}
    ]
    assert shell.search("in", "Work") == [1, 2]
    shell.run(*undelete, status=ExitCode.NOT_FOUND)
    assert "--since" in shell.run_failing("mail", "undelete", account)


def test_deliver_to_a_mailbox(shell: Shell, tmp_path: Path) -> None:
    """`mail deliver --mailbox` delivers to the mailbox with that path."""
    account = shell.account
    (tmp_path / "mail.eml").write_bytes(b"Subject: mail 11\r\n\r\n")
    shell.run("mailbox", "create", account, "Work/New")
    shell.run("mail", "deliver", "mail.eml", "--to", account, "--mailbox", "work/new")
    assert shell.search("in", "Work/New") == [11]


def test_watch(shell: Shell) -> None:
    """`mail watch` prints one line per change, as text or as JSON."""
    account, result = shell.account, []
    done = threading.Event()
    message_id = shell.client.list_messages(account).messages[0].id

    def change_until_done() -> None:
        while not done.wait(0.2):
            shell.client.modify_keywords(account, [message_id], add=["$seen"])
            shell.client.modify_keywords(account, [message_id], remove=["$seen"])

    worker = threading.Thread(target=change_until_done)
    worker.start()
    try:
        result = shell.run("mail", "watch", account, "-n", "2", "--json").stdout.splitlines()
        text = shell.line("mail", "watch", account, "-n", "1")
    finally:
        done.set()
        worker.join()
    assert [json.loads(each)["change"] for each in result] == ["updated", "updated"]
    assert text.startswith(f"{account}  updated  {message_id}  INBOX  ")


def test_watch_an_unknown_account(shell: Shell) -> None:
    """Watching an unknown account fails immediately with exit status 4."""
    assert "nobody" in shell.run_failing("mail", "watch", "nobody", status=ExitCode.NOT_FOUND)


def test_import_keeps_the_released_json_keys(shell: Shell, tmp_path: Path) -> None:
    """The keys under `passed_over` are those of release 0.4.0, unlike the text output."""
    source = tmp_path / "mail"
    source.mkdir()
    (source / "a.eml").write_bytes(b"From: a@example.org\nSubject: 1\n\ntext\n")
    (source / "list.txt").write_text("milk")
    command = ("mail", "import", "json-keys", str(source), "--create")
    assert shell.json(*command)["passed_over"] == {"no mail: it begins with 'milk'": ["list.txt"]}
    assert "not mail: the file starts with 'milk'" in shell.run(*command).stderr
