"""Tests of `mailraft share` and `mailraft group`, and of rights in imports and exports."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from cli_runner import run_line
from served_node import serve_node

pytestmark = pytest.mark.slow
PAGE = (Path(__file__).parents[4] / "docs/reference/json.md").read_text("utf-8")


@pytest.fixture(autouse=True)
def _node(tmp_path, monkeypatch):
    (tmp_path / "node").mkdir()
    monkeypatch.chdir(tmp_path)
    with serve_node(tmp_path / "node") as address:
        monkeypatch.setenv("MAILRAFT_SERVER", address)
        monkeypatch.setenv("MAILRAFT_INSECURE", "1")
        for each in ("alice", "bob", "carol"):
            run(f"account create {each}")
        yield


def run(line, status=0):
    """Run a command, and return its JSON output or else its error."""
    result = run_line(f"{line} --json")
    assert result.exit_code == status, result.output
    return json.loads(result.stdout or result.stderr.splitlines()[-1])


def change(line, status=0):
    """Run a command after its dry run, which must change nothing and print the same."""
    before = run("share list"), run("group list")
    predicted = run(f"{line} --dry-run", status)
    assert (run("share list"), run("group list")) == before
    assert run(line, status) == predicted
    return predicted


def list_rights(arguments):
    """Return the rights that `share list` prints, by mailbox and grantee."""
    return {(e["mailbox"], e["grantee"]): e["rights"] for e in run(f"share list {arguments}")}


def write_acl(folder, text):
    """Write an empty Maildir folder with a dovecot-acl file."""
    for name in ("cur", "new"):
        Path("box", folder, name).mkdir(parents=True, exist_ok=True)
    Path("box", folder, "dovecot-acl").write_text(text)


def test_teams_groups_and_grants():
    """Both listings include groups, and a revocation warns of the access that remains."""
    change("group create sales --member bob")
    change("group add sales carol")
    change("share create info@example.org --member bob --member group:sales")
    change("share grant alice anyone --mailbox INBOX")
    assert run("share list info@example.org --mailbox Sent")[1]["members"] == ["bob", "carol"]
    assert list_rights("--user carol") == {
        ("INBOX", "anyone"): "lr",
        ("", "group:sales"): "lrswipkxtea",
    }
    assert "through group:sales" in run_line("share revoke info@example.org bob").stderr
    for command in ("share list", "group list"):
        example = PAGE.partition(f"## mailraft {command}\n")[2].split("```")[1]
        assert list(run(command)[0]) == list(json.loads(example.removeprefix("json"))[0])
    change("share revoke alice anyone")
    change("group remove sales bob")
    assert list_rights("--user bob") == {}
    assert len(run("account list")) == 4
    change("group delete sales --yes")
    assert run("share list") == []


def test_mistakes_share_nothing():
    """Neither a user's account nor the target of an alias is opened by accident."""
    run("alias set office alice")
    run("share create alice --member bob", 1)
    run("share create info --member bob --member nobody", 4)
    run("share grant office bob", 4)
    run("share grant alice bob --mailbox ''", 2)
    run("share grant alice bob --rights all", 2)
    run("share grant alice anyone --send-as", 2)
    run("group create anyone", 2)
    assert (run("share list"), len(run("account list"))) == ([], 3)


def test_an_import_gives_no_more_than_the_source():
    """Restricted entries are reported, and a later run carries revocations but undoes none."""
    run("group create sales --member carol")
    write_acl("", "owner lrw\nuser=bob l :read\ngroup=sales lrs\nuser=carol@partner.test lr\n")
    write_acl(".Work", "user=bob lr\nuser=carol lrs\n")
    write_acl(".Negative", "anyone lr\n-user=bob r\n")
    write_acl(".Override", "group=sales lr\nuser=carol\n")
    write_acl(".Broken", 'anyone lr\n"-user=bob\n')
    assert "--keep-rights" in str(run("mail import alice box")["passed_over"])
    assert list_rights("alice") == {}
    assert len(change("mail import alice box --keep-rights", 1)["skipped"]) == 6
    assert list_rights("alice") == {
        ("INBOX", "bob"): "lr",
        ("Work", "bob"): "lr",
        ("Work", "carol"): "lrs",
    }
    run("share revoke alice bob")
    write_acl(".Work", "user=bob lr\nuser=carol l\n")
    write_acl(".Work.Private", "")
    run("mail import alice box --keep-rights", 1)
    assert list_rights("alice") == {("Work", "carol"): "l"}


def test_an_export_can_be_imported():
    """Other formats and send-as are reported, and a revocation removes the file."""
    run("group create 'sales team' --member bob")
    run("share grant alice 'group:sales team' --send-as --rights read")
    run("share grant alice bob --mailbox INBOX --rights s")
    assert "bob" in run("mail export alice mbox --format mbox")["notes"][0]
    assert "send-as" in run("mail export alice out/dan --format maildir")["notes"][0]
    assert Path("out/dan/dovecot-acl").read_text() == '"group=sales team" lr\nuser=bob lrs\n'
    run("mail import --match dan out/%u --create --keep-rights")
    assert list_rights("dan") == {("INBOX", "bob"): "lrs", ("INBOX", "group:sales team"): "lr"}
    run("share revoke alice bob")
    run("share grant alice carol --mailbox INBOX --rights s")
    run("mail export alice out/dan --format maildir")
    assert "user=carol s\n" in Path("out/dan/dovecot-acl").read_text()  # She is not in the group.
    run("share revoke alice carol")
    run("group delete 'sales team' --yes")
    run("mail export alice out/dan --format maildir")
    assert not Path("out/dan/dovecot-acl").exists()


def test_subfolders_are_granted_and_revoked():
    """The option covers the whole subtree, and is refused without a mailbox."""
    for path in ("Work", "Work/Old"):
        run(f"mailbox create alice {path}")
    change("share grant alice bob --mailbox Work --subfolders")
    assert list_rights("alice") == {("Work", "bob"): "lr", ("Work/Old", "bob"): "lr"}
    for verb in ("grant", "revoke"):
        assert "needs --mailbox" in run_line(f"share {verb} alice bob --subfolders").stderr
    assert len(change("share revoke alice bob --mailbox Work --subfolders")) == 2
    assert not list_rights("alice")


def test_the_out_of_office_reply_of_a_team():
    """A dry run stores nothing, an error names its option, and the text outlasts `disable`."""
    run("share create info --member bob")
    Path("reply.txt").write_bytes("\ufeffGrüße\r\n".encode())
    command = "out-of-office set info --text-file reply.txt --last-day"
    assert "--last-day: the last day" in run_line(f"{command} yesterday").stderr
    predicted = run(f"{command} 24.12.2130 --dry-run")
    assert run("out-of-office show info")["state"] == "off"
    assert run(f"{command} 24.12.2130") == predicted == run("out-of-office show info")
    disabled = run("out-of-office disable info")
    assert (disabled["state"], disabled["text_body"]) == ("off", "Grüße")


def test_surprising_shares_cause_a_warning():
    """Letters can leave a share invisible, and a revocation can leave subfolders shared."""
    assert "invisible" in run_line("share grant alice carol --rights rw").stderr
    assert "read, write, full" in run_line("share grant alice carol --rights Owner").stderr
    run("mailbox create alice P")
    run("mailbox create alice P/Q")
    assert not run_line("share grant alice bob --mailbox P --subfolders --rights Full").stderr
    assert "1 subfolder remains" in run_line("share revoke alice bob --mailbox P").stderr
    assert len(run("share revoke alice bob --mailbox P --subfolders")) == 1


def test_an_error_names_the_stored_spelling():
    """Only a name that is unused in every spelling gets the advice to create it."""
    for line in ("out-of-office show Alice", "account delete Alice --yes"):
        assert "has the ID alice" in run_line(line).stderr
    assert "create it" in run_line("out-of-office show dora").stderr


def test_the_advice_to_drop_an_alias_domain_works():
    """The old domain of a rename has become an alias of the new one."""
    run("domain add s.test")
    run("account create ann@s.test")
    run("domain rename s.test r.test --yes")
    run("domain set s.test --alias-of r.test")
    repeat = "domain rename s.test r.test --yes --drop-old-addresses"
    advice = run_line(repeat).stderr.split("`")[1]
    run(advice.removeprefix("mailraft "))
    run(repeat)
    assert "s.test" not in run_line("domain list").stdout
