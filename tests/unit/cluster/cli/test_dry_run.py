"""A dry run predicts the result or the error of the real command, and writes no file."""

from __future__ import annotations

import json
import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from typer.testing import Result

from cli_runner import run_line
from mailraft.cluster.backup.stores import opening
from mailraft.cluster.cli.mail import import_account
from mailraft.migrate.imports.state import ImportState
from memory_bucket import MemoryBucket
from served_node import serve_node

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def _node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    for name in ("node", "work"):
        (tmp_path / name).mkdir()
    monkeypatch.chdir(tmp_path / "work")
    with serve_node(tmp_path / "node") as address:
        monkeypatch.setenv("MAILRAFT_SERVER", address)
        monkeypatch.setenv("MAILRAFT_INSECURE", "1")
        yield


def run(line: str) -> Result:
    """Run a command line with JSON output."""
    return run_line(f"{line} --json", "secret\n")


def read_state() -> object:
    """Return the files, the accounts and their messages."""
    files = {p: (p.lstat().st_mtime_ns, p.is_file() and p.read_bytes()) for p in Path().rglob("*")}
    return files, run("account list").stdout, run("mail search --all all").stdout


def compare(line: str) -> Any:
    """Check that the dry run changes nothing and prints the report of the real run."""
    before = read_state()
    predicted = run(f"{line} --dry-run")
    assert read_state() == before
    actual = run(line)
    assert actual.stdout, actual.stderr
    assert (predicted.exit_code, predicted.stdout) == (actual.exit_code, actual.stdout)
    return json.loads(actual.stdout)


def write_maildir(root: Path) -> None:
    """Write five messages with UIDs and UIDLs into three folders, and a Sieve script."""
    for folder, numbers in (("", (1, 2, 3)), (".Sent", (4,)), (".A.B", (5,))):
        for name in ("cur", "new", "tmp"):
            (root / folder / name).mkdir(parents=True)
        for each in numbers:
            (root / folder / f"cur/{each}.host:2,a").write_text(f"Subject: {each}\n\nText\n")
        lines = "".join(f"{each * 2} Pold{each} :{each}.host\n" for each in numbers)
        (root / folder / "dovecot-uidlist").write_text(f"3 V77 N20\n{lines}")
        (root / folder / "dovecot-keywords").write_text("0 MyLabel\n")
    (root / "sieve").mkdir()
    (root / "sieve/filters.sieve").write_text("keep;\n")
    (root / ".dovecot.sieve").symlink_to("sieve/filters.sieve")


@pytest.mark.parametrize("options", ["", "--keep-uids"])
def test_import(options: str) -> None:
    """New, changed, moved, skipped and expunged messages are counted as by the import."""
    write_maildir(Path("box"))
    report = compare(f"mail import alice box --create {options}")
    assert (report["imported"], report["scripts"]) == (5, 1)
    Path("box/cur/1.host:2,a").rename("box/cur/1.host:2,Sa")
    Path("box/cur/2.host:2,a").rename("box/.Sent/cur/2.host:2,a")
    Path("box/cur/3.host:2,a").unlink()
    Path("box/new/6.host").write_text("Subject: 6\n\nText\n")
    report = compare("mail import alice box --expunge")
    assert [report[each] for each in ("imported", "changed", "expunged")] == [1, 2, 1]
    assert compare("mail import alice box")["before"] == 5


def test_import_of_many_accounts() -> None:
    """With --all, each account is reported, including one whose UIDs cannot be kept."""
    for each in ("alice", "bob"):
        write_maildir(Path(each))
    run("mail deliver - --to bob --create")
    report = compare("mail import --all %u --create --keep-uids")
    assert [each["imported"] for each in report["accounts"]] == [5, 5]
    assert [len(each["skipped"]) for each in report["accounts"]] == [0, 1]


def test_import_checks_the_state_file() -> None:
    """An unusable state file is reported under its own name, not that of its copy."""
    write_maildir(Path("box"))
    ImportState.open(Path("state"), "bob").close()
    result = run("mail import alice box --create --state state --dry-run")
    assert json.loads(result.stderr)["error"]["message"].startswith("state is the state file of")


def test_import_reads_the_password_from_stdin(monkeypatch: pytest.MonkeyPatch) -> None:
    """The IMAP source gets the password, which cannot also come from a file."""
    open_server, sources = import_account.open_server, []

    def record(*arguments: Any) -> None:
        sources.append(open_server(*arguments))
        raise SystemExit(0)

    monkeypatch.setattr(import_account, "open_server", record)
    run("mail import alice imap://ann@localhost --password-stdin")
    assert "secret" in vars(sources[0]).values()
    assert (
        run("mail import alice imap://a@localhost --password-stdin --token-file f").exit_code == 2
    )


@pytest.mark.parametrize("format_", ["mbox", "maildir", "eml", "thunderbird"])
def test_export(format_: str) -> None:
    """Exported, changed and removed messages are counted as by the export."""
    write_maildir(Path("box"))
    run("mail import alice box --create")
    line = f"mail export alice out --format {format_}"
    assert compare(line)["exported"] == 5
    run("mail flag alice subject 1 --add seen")
    run("mail expunge alice mailbox INBOX subject 2 --yes")
    run("sieve deactivate alice")
    sent = next(Path("out").glob("*Sent*"))
    shutil.rmtree(sent) if sent.is_dir() else sent.unlink()
    report = compare(line)
    assert [report[each] for each in ("exported", "changed", "removed")] == [1, 1, 1]


@pytest.mark.parametrize("store", ["store", "s3://bucket/prefix"])
def test_backups_to_an_encrypted_store(store: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """The dry runs check the key as a backup does, and write nothing to a directory or a bucket."""
    objects: dict[str, bytes] = {}
    monkeypatch.setattr(opening, "load_aws_config", lambda _: None)
    monkeypatch.setattr(opening, "S3Bucket", lambda *_: MemoryBucket(objects))
    for name in ("key", "other"):
        run(f"backup create-key --key-file {name}")

    def predict(options: str) -> list[int]:
        before = read_state(), dict(objects)
        results = [
            run(f"backup {command} --store {store} {options} --dry-run")
            for command in ("create", "stream")
        ]
        assert (read_state(), objects) == before
        assert all("BACKUP_KEY" in each.stderr for each in results if each.exit_code)
        return [each.exit_code for each in results]

    assert predict("--key-file key") == [0, 0]
    assert predict("--key-file absent") == [2, 2]
    opening.open_backup_store(store, Path("key"), create=True)
    assert predict("--key-file key") == [0, 0]
    assert predict("--key-file other") == predict("") == [2, 2]


def test_errors_are_predicted() -> None:
    """A dry run fails with the status and the reason of the real command."""
    write_maildir(Path("box"))
    run("account create alice --max-messages 1")
    run("mail deliver - --to alice")
    run("alias set info alice")
    run("alias set outside carol@example.net")
    run("mailbox create alice Work --role sent")
    run("mailbox create alice Other")
    for line in (
        "account create alice",
        "account create info",
        "account rename alice outside --yes",
        f"account create {'a' * 256}",
        "account password nobody --password-stdin",
        "account password alice --delete",
        "account password alice --password-stdin --hashed",
        f"account password alice --password-stdin --name {'a' * 256}",
        "account check-password nobody --password-stdin",
        "alias set loop loop",
        "alias set alice info",
        "mailbox create alice Work",
        "mailbox create alice New --role sent",
        "mailbox rename alice Other Work",
        "mail deliver - --to alice",
        "mail deliver - --to nobody",
        "mail deliver - --to alice --to nobody",
        "mail deliver - --to new --create --mailbox Missing",
        "mail import nobody box",
        "mail import alice box --no-sieve",
        "mail import alice box --state missing/state",
        "mail export alice box",
        "config map missing/map.json --node 1=127.0.0.1:1",
        "certs issue extra --dir missing",
        "backup create-key --key-file missing/key",
    ):
        results = run(f"{line} --dry-run"), run(line)
        predicted, actual = (
            (each.exit_code, each.stderr and json.loads(each.stderr)["error"]["reason"])
            for each in results
        )
        assert predicted == actual, line
        assert actual[0], line
