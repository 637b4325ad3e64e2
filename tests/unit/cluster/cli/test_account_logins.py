"""Tests of how `account import`, `rename`, `delete` and `create` affect passwords and aliases."""

from __future__ import annotations

import hashlib
import json
import time
from collections.abc import Iterator
from pathlib import Path

import pytest
from typer.testing import CliRunner, Result

from mailraft.accounts.addresses.directory import FORWARD_ATTRIBUTE
from mailraft.accounts.logins import passwd_file
from mailraft.client import Client, errors
from mailraft.cluster.cli import app
from mailraft.cluster.errors import ExitCode
from mailraft.passwords import hashes as passwords
from mailraft.wire.name_search import TEAM_ATTRIBUTE
from served_node import serve_node

DIGEST = "sgbW9fZo06qDRCKMbO0niHiwm6W3byVD"
HASH = "{SSHA}" + DIGEST  # The hash of "geheim".


class Admin:
    """Runs `mailraft account` against one node."""

    def __init__(self, address: str, directory: Path) -> None:
        self.client, self.file = Client(address, insecure=True), directory / "users"
        self._options = ("--server", address, "--insecure")

    def run(self, *words: str, group: str = "account", status: ExitCode = ExitCode.OK) -> Result:
        """Run a subcommand and check its exit status."""
        result = CliRunner().invoke(app, [group, *words, *self._options])
        assert result.exit_code == status, (result.output, result.exception)
        return result

    def import_(self, text: str, *options: str, status: ExitCode = ExitCode.OK) -> Result:
        """Import a Latin-1 file, and check that the dry run before it had the same result."""
        self.file.write_bytes(text.encode("latin-1"))
        before = list(self.client.list_accounts())
        dry = self.run("import", str(self.file), *options, "--dry-run", status=status)
        assert list(self.client.list_accounts()) == before
        real = self.run("import", str(self.file), *options, status=status)
        assert (dry.stdout.removeprefix("dry run: "), dry.stderr) == (real.stdout, real.stderr)
        assert DIGEST not in real.output
        return real

    def accounts(self) -> set[str]:
        """Return the ids of all accounts."""
        return {each.account_id for each in self.client.list_accounts()}

    def aliases(self) -> dict[str, list[str]]:
        """Return the targets of all aliases."""
        return {each.name: list(each.targets) for each in self.client.list_aliases()}

    def can_log_in(self, account: str, password: str = "geheim") -> bool:  # noqa: S107
        """Return whether the password is accepted."""
        try:
            self.client.check_password(account, password)
        except errors.LoginFailedError:
            return False
        # The node records a login in the background, which must not overlap the next dry run.
        deadline_s = time.monotonic() + 30
        while not self.client.get_account(account).last_login_time_ms:
            assert time.monotonic() < deadline_s, "the login was not recorded"
            time.sleep(0.01)
        return True


@pytest.fixture
def admin(tmp_path: Path) -> Iterator[Admin]:
    """Yield an Admin for an empty node."""
    (tmp_path / "node").mkdir()
    with serve_node(tmp_path / "node") as address:
        created = Admin(address, tmp_path)
        with created.client:
            yield created


@pytest.mark.slow
def test_import_never_unlocks_a_user(admin: Admin) -> None:
    """A locked user is disabled, and a later line does not override the first."""
    locked = {
        "a": f"{HASH}::::::nologin",
        "b": f"{HASH}::::::reason=gone fail=y",
        "c": f"!{HASH}",
        "d": "",
        "g": f"{HASH}::::::nologin allow_nets=192.0.2.0/24",
        "h": "*",
        "i": "{UNKNOWN}x::::::nologin",
    }
    refused = {"e": f"{HASH}::::::allow_nets=192.0.2.0/24,::1", "f": f"{HASH}::::::proxy=y"}
    lines = [f"{user}:{rest}\n{user}:{HASH}\n" for user, rest in (locked | refused).items()]
    result = admin.import_(f"A:{HASH}\n" + "".join(lines), "--create", status=ExitCode.FAILED)
    assert result.stdout == "passwords=3 left=2\n"
    assert "e: allow_nets is not supported" in result.stderr
    assert admin.accounts() == locked.keys()
    assert not any(map(admin.can_log_in, locked))
    disabled = {each.account_id for each in admin.client.list_accounts() if each.disabled}
    assert disabled == set("abcgi")  # The others merely have no password.
    for account in disabled:
        admin.run("enable", account)
    assert set(filter(admin.can_log_in, locked)) == set("abc")


@pytest.mark.slow
def test_import_reports_a_lock_that_it_cannot_apply(admin: Admin) -> None:
    """A user without a password is rejected if the account has one, and the password is kept."""
    admin.import_(f"ann:{HASH}", "--create")
    result = admin.import_("ann:*", status=ExitCode.FAILED)
    assert "has a password in this cluster" in result.stderr
    assert admin.can_log_in("ann")


@pytest.mark.slow
def test_import_disables_but_never_enables(admin: Admin) -> None:
    """A lock disables an existing account, and a later import without it leaves it disabled."""
    admin.import_(f"ann:{HASH}", "--create")
    assert "imported as disabled" in admin.import_("ann:{PLAIN}new::::::nologin=y").stderr
    admin.import_(f"ann:{HASH}")
    assert not admin.can_log_in("ann")


@pytest.mark.slow
def test_import_reads_both_file_formats(admin: Admin) -> None:
    """Both formats work with CRLF, Latin-1 outside the password, and quota rules."""
    admin.client.create_account("Exact", max_messages=7)
    admin.import_(
        f"# J\xfcrgen\r\n  # indented\r\nann:{HASH}:1:1:J\xfcrgen:::userdb_mail=maildir:~/x\r\n"
        f"dms@example.org|{HASH}|userdb_quota_rule=*:bytes=5M\nUpper:{{PLAIN}} a|b \n"
        f"Exact:{HASH}::::::userdb_quota_rule=*:storage=10\nann:{{PLAIN}}second",
        "--create",
    )
    assert admin.accounts() == {"ann", "dms@example.org", "upper", "Exact"}
    assert all(map(admin.can_log_in, ("ann", "dms@example.org", "Exact")))
    assert admin.can_log_in("upper", " a|b ")
    assert admin.client.get_account("dms@example.org").quota.max_bytes == 5 << 20
    quota = admin.client.get_account("Exact").quota
    assert (quota.max_bytes, quota.max_messages) == (10 << 10, 7)


@pytest.mark.slow
def test_import_rejects_bad_lines_without_printing_hashes(admin: Admin) -> None:
    """Invalid lines are rejected without printing their hashes, and the valid lines are
    imported.
    """
    admin.client.set_alias("alias", ["good"])
    bad = [HASH, DIGEST, f"a {HASH}", f"b {HASH}::", f" c:{HASH}", f"{HASH}:d", f"e:{DIGEST}"]
    bad += [f"alias:{HASH}", f"f:{HASH}x", "g:{PLAIN}\xe4", f"{'h' * 300}:{HASH}", "i:$6$cut$off"]
    text = "\n".join([*bad, f"good:{HASH}"])
    result = admin.import_(text, "--create", "--json", status=ExitCode.FAILED)
    assert [each["line"] for each in json.loads(result.stdout)["left"]] == [*range(1, len(bad) + 1)]
    assert admin.accounts() == {"good"}
    assert "--create" in admin.import_(f"missing:{HASH}", status=ExitCode.FAILED).stderr


@pytest.mark.parametrize(
    ("extra", "expected"),
    [
        ("userdb_quota_rule=*:storage=1G:messages=20", (1 << 30, 20)),
        ("userdb_quota_rule=*:bytes=512 userdb_quota_rule2=*:messages=0", (512, 0)),
        ("quota_rule=*:storage=2MiB", (2 << 20, None)),
        ("allow_nets=local,0.0.0.0/0,::/0", (None, None)),
        ("userdb_quota_storage_size=5G userdb_quota_message_count=9", (5 << 30, 9)),
        ("userdb_quota_storage_size=unlimited quota_rule=*:bytes=1", (0, None)),
        ("userdb_quota/user/storage_size=512", (512, None)),
        ("userdb_quota/a/storage_size=1G userdb_quota/b/storage_size=9G", "second quota root"),
        ("userdb_quota_storage_size=1,5G", "decimal point"),
        ("userdb_quota_storage_size=5 G", "a blank ends"),
        ("userdb_quota_rule=*:storage=5 GB:messages=9", "a blank ends"),
        ("userdb_quota_message_count=10 000", "a blank ends"),
        ("allow_nets=192.0.2.0/24 allow_nets=0.0.0.0/0,::/0", "limited to networks"),
        ("check_client_fp=ab", "not supported"),
        ("userdb_quota_rule=*:storage=10%", "quota rule must be"),
        ("userdb_quota_rule2=Trash:storage=+1G", "single mailbox"),
        ("userdb_quota2_rule=*:storage=1G", "second quota root"),
        ("userdb_quota=maildir:storage=100", "use quota_rule"),
        ("userdb_quota_rule=*:storage=99999999999T", "too large"),
    ],
)
def test_extra_fields_are_honored_or_rejected(extra: str, expected: object) -> None:
    """Each quota or login rule in a passwd-file is either applied or rejected, never ignored."""
    [entry] = passwd_file.parse(f"ann:{HASH}::::::{extra}".encode())
    if isinstance(expected, str):
        assert expected in entry.error
    else:
        assert (entry.error, (entry.max_bytes, entry.max_messages)) == ("", expected)


@pytest.mark.slow
def test_rename_carries_passwords_and_aliases(admin: Admin) -> None:
    """A rename copies passwords and rewrites alias targets in every spelling, but not other
    people's.
    """
    client = admin.client
    client.create_account("ann", attributes={"key": "value"})
    client.create_account("ann@example.net")
    client.create_account("bob@example.org", attributes={FORWARD_ATTRIBUTE: "ann"})
    client.set_password("ann", passwords.hash_password("main"))
    client.set_password("ann", HASH, name="phone")
    client.set_alias("a@example.org", ["ann", "ANN@example.org", "ann+lists@example.org"])
    client.set_alias("b@example.org", ["ann@example.net", "ann@external.test", "ann@named.test"])
    before, command = admin.aliases(), ("rename", "ann", "amy", "--domain", "named.test")
    dry = admin.run(*command, "--dry-run")
    assert admin.aliases() == before
    result = admin.run(*command, "--yes")
    assert dry.stdout == f"dry run: {result.stdout}"
    assert "ann@external.test" in result.stderr
    assert admin.aliases() == {
        "ann": ["amy"],
        "a@example.org": ["amy", "amy+lists"],
        "b@example.org": ["ann@example.net", "ann@external.test", "amy"],
    }
    assert client.get_account("bob@example.org").attributes[FORWARD_ATTRIBUTE] == "amy"
    assert client.get_account("amy").attributes == {"key": "value"}
    assert [client.check_password("amy", each) for each in ("main", "geheim")] == ["", "phone"]


@pytest.mark.slow
def test_rename_rewrites_forwarding_to_the_account_itself(admin: Admin) -> None:
    """A rename rewrites self-forwarding, so that a later account of the old name gets no copies."""
    admin.client.create_account("alice", attributes={FORWARD_ATTRIBUTE: "alice+archive"})
    admin.run("rename", "alice", "carol", "--yes")
    assert admin.client.get_account("carol").attributes[FORWARD_ATTRIBUTE] == "carol+archive"


@pytest.mark.slow
def test_rename_keeps_the_copy_of_a_forwarded_address(admin: Admin) -> None:
    """If an alias contains its own address, a rename points that target at the renamed account."""
    admin.client.create_account("ann")
    admin.client.set_alias("ann@example.org", ["ann@example.org", "x@external.test"])
    admin.run("rename", "ann", "amy", "--yes")
    assert admin.aliases() == {"ann": ["amy"], "ann@example.org": ["amy", "x@external.test"]}


@pytest.mark.slow
def test_delete_removes_the_account_from_aliases(admin: Admin) -> None:
    """Deleting an account removes every alias target that could deliver to a later account of that
    name.
    """
    for account in ("ann", "bob"):
        admin.client.create_account(account)
    admin.client.set_alias("only@example.org", ["Ann+tag@example.org"])
    admin.client.set_alias("nested@example.org", ["only@example.org"])
    admin.client.set_alias("team@example.org", ["ann", "bob"])
    before = admin.aliases()
    admin.run("delete", "ann", "--dry-run")
    admin.run("delete", "ann", status=ExitCode.USAGE)
    assert admin.aliases() == before
    output = admin.run("delete", "ann", "--yes").stdout
    assert all(f"alias {name} " in output for name in before)
    assert admin.aliases() == {"team@example.org": ["bob"]}
    assert not admin.run("create", "ann").stderr


@pytest.mark.slow
def test_a_new_account_warns_of_aliases_that_already_name_it(admin: Admin) -> None:
    """Creating an account warns of existing aliases to its name, which API deletions leave
    behind.
    """
    admin.client.set_alias("old@example.org", ["ann", "bob@example.org", "cat"])
    assert "old@example.org" in admin.run("create", "ann").stderr
    assert "old@example.org" in admin.import_(f"bob:{HASH}", "--create").stderr
    admin.client.create_account("dan")
    assert "old@example.org" in admin.run("rename", "dan", "cat", "--yes").stderr


@pytest.mark.slow
def test_create_does_not_need_every_shard(admin: Admin, monkeypatch: pytest.MonkeyPatch) -> None:
    """`account create` succeeds even if aliases cannot be listed, because they only feed a
    warning.
    """

    def fail(*_: object, **__: object) -> None:
        raise errors.UnavailableError("a shard has no leader")

    monkeypatch.setattr("mailraft.client.AsyncClient.search_names", fail)
    assert "aliases were not checked" in admin.run("create", "alice").stderr
    assert admin.accounts() == {"alice"}


@pytest.mark.slow
def test_a_rename_does_not_reuse_a_uid_validity(admin: Admin) -> None:
    """A renamed account's UIDVALIDITY values exceed the old ones, even those ahead of the clock."""
    admin.client.create_account("ben")
    inbox = admin.client.find_mailbox("ben", "INBOX")
    admin.client.update_mailbox("ben", inbox.id, uid_validity=inbox.uid_validity + 3_600)
    highest = admin.client.create_mailbox("ben", "Work").uid_validity
    admin.run("rename", "ben", "benjamin", "--yes")
    assert min(each.uid_validity for each in admin.client.list_mailboxes("benjamin")) > highest


def test_alias_list_warns_of_ignored_targets(admin: Admin) -> None:
    """`alias list` names each target that gets no mail, until the alias is set again."""
    for account in ("alice", "bob"):
        admin.client.create_account(account)
    admin.client.set_alias("info", ["alice", "bob"])
    admin.client.delete_account("alice")
    admin.client.create_account("alice")
    [warning] = admin.run("list", group="alias").stderr.splitlines()
    assert warning.startswith("warning: the alias info does not deliver to alice,")
    assert not admin.run("list", "bob", group="alias").stderr
    admin.run("set", "info", "alice", "bob", group="alias")
    assert not admin.run("list", group="alias").stderr


@pytest.mark.slow
def test_every_way_to_create_a_name_warns(admin: Admin, tmp_path: Path) -> None:
    """Each command that creates a name says whose addresses it takes, also in a dry run."""
    admin.client.create_account("anna")
    admin.client.create_account("ben")
    message, aliases, users = tmp_path / "mail.eml", tmp_path / "virtual", tmp_path / "passwd"
    message.write_text("Subject: hello\n\ntext\n")
    aliases.write_text("anna@c.example ben\n")
    users.write_text(f"anna@d.example:{HASH}\n")
    for group, *words in (
        ("account", "create", "anna@a.example"),
        ("alias", "set", "anna@b.example", "ben"),
        ("alias", "import", str(aliases)),
        ("account", "import", str(users), "--create"),
        ("mail", "import", "anna@e.example", str(message), "--create"),
        ("mail", "deliver", str(message), "--to", "anna@f.example", "--create"),
        ("account", "rename", "ben", "anna@g.example", "--yes"),
    ):
        for options in (["--dry-run"], []):
            result = admin.run(*words, *options, group=group)
            assert result.stderr.count("hides the account anna:") == 1, (words, result.stderr)
    assert not admin.run("create", "carl@a.example").stderr
    assert "hides" not in admin.run("rename", "carl@a.example", "carl", "--yes").stderr


@pytest.mark.slow
def test_limits_change_for_many_accounts(admin: Admin) -> None:
    """`account update --match` changes only matching accounts, and only after confirmation."""
    for name in ("anna@example.org", "ben@example.org", "carl@example.net"):
        admin.client.create_account(name, max_messages=4)
    admin.client.deliver(b"Subject: hello\r\n\r\ntext\r\n", to=["anna@example.org"])
    update = ("update", "--match", "*.org", "--max-bytes", "5G")
    admin.run(*update, status=ExitCode.USAGE)
    admin.run(*update, "--dry-run")
    admin.run(*update, "carl@example.net", "--yes", status=ExitCode.USAGE)
    assert not any(each.quota.max_bytes for each in admin.client.list_accounts())
    admin.run(*update, "--yes")
    header, anna, ben, carl = (line.split() for line in admin.run("list").stdout.splitlines())
    assert len(set(header)) == len(header)
    assert anna[1:8] == ["1", "4", "24", "B", "5.0", "GiB", "25%"]
    assert ("GiB" in ben, "GiB" in carl) == (True, False)


@pytest.mark.slow
def test_an_update_shows_the_last_login(admin: Admin) -> None:
    """`account update` prints the same account as `account show`."""
    admin.import_(f"anna:{HASH}\n", "--create")
    assert admin.can_log_in("anna")
    assert (
        admin.run("update", "anna", "--max-bytes", "1G").stdout == admin.run("show", "anna").stdout
    )


@pytest.mark.slow
def test_resolve_says_when_it_assumes_a_domain(admin: Admin) -> None:
    """`account resolve` warns if its answer depends on a domain that may not be hosted."""
    admin.client.create_account("anna")
    admin.client.set_alias("info@example.org", ["anna"])
    assert "only if example.com is hosted" in admin.run("resolve", "anna@example.com").stderr
    assert not admin.run("resolve", "info+x@example.org").stderr
    result = admin.run(
        "resolve", "anna@example.com", "--domain", "example.org", status=ExitCode.NOT_FOUND
    )
    assert "not one of the local domains (example.org)" in result.stderr


@pytest.mark.slow
@pytest.mark.parametrize("field", [HASH, "{PLAIN}geheim"])
def test_repeated_import_applies_only_changed_passwords(admin: Admin, field: str) -> None:
    """An unchanged line undoes neither a change nor a deletion of the password."""
    admin.import_(f"ann:{field}", "--create")
    admin.client.set_password("ann", passwords.hash_password("changed"))
    assert "1 passwords were not imported again" in admin.import_(f"ann:{field}").stderr
    assert admin.can_log_in("ann", "changed")
    admin.client.delete_password("ann")
    admin.import_(f"ann:{field}")
    assert not admin.client.list_passwords("ann")
    admin.client.delete_account("ann")
    admin.import_(f"ann:{field}", "--create")
    assert admin.can_log_in("ann")
    admin.import_("ann:{PLAIN}new")
    assert admin.can_log_in("ann", "new")
    admin.file.with_name("users.import.json").write_text("[")
    assert "cannot be read" in admin.import_(f"ann:{field}", status=ExitCode.USAGE).stderr


@pytest.mark.slow
@pytest.mark.parametrize("is_deleted", [False, True])
def test_repeated_import_follows_a_rename(admin: Admin, is_deleted: bool) -> None:
    """A line that only has a new name does not bring back a changed or deleted password."""
    admin.import_(f"ann:{HASH}", "--create")
    if is_deleted:
        admin.client.record_login("ann", int(time.time() * 1000))
        admin.client.delete_password("ann")
    else:
        admin.client.set_password("ann", passwords.hash_password("changed"))
    admin.run("rename", "ann", "anna", "--yes")
    for _ in range(2):
        assert "1 passwords were not imported again" in admin.import_(f"anna:{HASH}").stderr
        assert not admin.can_log_in("anna")
    admin.import_("anna:{PLAIN}new")
    assert admin.can_log_in("anna", "new")
    admin.import_(f"anna:{HASH}")
    assert admin.can_log_in("anna")


@pytest.mark.slow
def test_repeated_import_into_other_accounts(admin: Admin) -> None:
    """A new user gets the password, but the next owner of a name does not."""
    lines = f"ann:{HASH}\nbob:{HASH}\n"
    admin.import_(lines, "--create")
    for name in ("ann", "bob"):
        admin.client.delete_account(name)
        admin.client.create_account(name)
    admin.client.create_account("eve")
    for name in ("bob", "eve"):
        admin.client.set_password(name, passwords.hash_password("other"))
    admin.import_(f"{lines}eve:{HASH}")
    assert [name for name in ("ann", "bob", "eve") if admin.can_log_in(name)] == ["eve"]


@pytest.mark.parametrize("encoding", ["utf-8", "utf-16"])
def test_no_line_or_field_is_dropped_silently(encoding: str) -> None:
    """CR ends a line, and unused fields are named unless they may be a part of a password."""
    text = f"ann:{HASH}::::::userdb_mail_path=/a\rbob|{{PLAIN}}top|secret\rcy:{HASH}:::nologin\r"
    assert [each.notices for each in passwd_file.parse(text.encode(encoding))] == [
        ["ignored extra fields: userdb_mail_path"],
        ["ignored extra fields: a word that is not NAME=VALUE"],
        ["an extra field before the seventh colon is ignored, as in Dovecot"],
    ]


@pytest.mark.parametrize(
    ("aging", "is_disabled", "notices"),
    [
        ("19000::::::", False, 0),
        ("19000:0:99999:7:::", False, 0),
        ("19000:0:90:7:-1:-1:", False, 0),
        ("0:0:90:7:30::", False, 0),
        ("19000:0:99999:7:30:999999:", False, 1),
        ("19000:0:99999:7::1:", True, 0),
        ("19000:0:90:7:30::", True, 0),
    ],
)
def test_shadow_line_is_understood(aging: str, is_disabled: bool, notices: int) -> None:
    """An expired user stays locked out, and the maximum age of a password is no personal name."""
    [entry] = passwd_file.parse(f"ann:{HASH}:{aging}".encode())
    assert (entry.password, entry.personal_name, entry.error) == (HASH, "", "")
    assert entry.disabled is is_disabled
    assert len(entry.notices) == notices


@pytest.mark.slow
def test_doubtful_input_is_reported(admin: Admin) -> None:
    """An editor can append a blank, a narrow column truncates a hash, and an export can fail."""
    stored = passwords.hash_password("geheim")
    text = f"ann:{{PLAIN}}geheim \nbob:{stored[:-5]}\ncy:{stored}"
    blank, truncated = admin.import_(text, "--create").stderr.splitlines()
    assert "ends with a blank" in blank
    assert "truncated" in truncated
    assert "no accounts" in admin.import_("").stderr


def test_personal_names_are_set_exported_and_imported(admin: Admin) -> None:
    """A passwd-file fills in a missing name, and a deleted account leaves none behind."""

    def read_name(account: str) -> str:
        return json.loads(admin.run("show", account, "--json").stdout)["personal_name"]

    admin.run("create", "ann", "--personal-name", " Müller,  Ann ")
    assert "Personal name: Müller, Ann" in admin.run("show", "ann").stdout
    admin.run("update", "ann", "--personal-name", "a\nBcc: b", status=ExitCode.USAGE)
    admin.run("export", str(admin.file))
    admin.run("delete", "ann", "--yes")
    admin.run("create", "ann")
    assert read_name("ann") == ""
    admin.run("import", str(admin.file))
    assert read_name("ann") == "Müller, Ann"
    lines = f"ann:{HASH}:::Other:::\nbob:{HASH}:5:5:Bob B,,,::\ncy:{{PLAIN}}a:b:c:secret\n"
    admin.import_(lines, "--create")
    assert [*map(read_name, ("ann", "bob", "cy"))] == ["Müller, Ann", "Bob B", ""]
    admin.run("update", "ann", "--personal-name", "")
    assert not admin.client.get_account("ann").attributes


def test_a_csv_file_is_previewed_and_imported(admin: Admin) -> None:
    """A row finds an account in another spelling, and a repeated import changes nothing."""
    admin.run("create", "Ann@example.org", "--personal-name", "Old")
    text = (
        "Email;Name;Password;Quota;Active\n"
        "ann@example.org;Ann Ash;geheim;1G;yes\n"
        f"BOB@example.org;Bob;{HASH};;no\n"
    )
    result = admin.import_(text, "--create")
    assert [each.split() for each in result.stdout.splitlines()[-2:]] == [
        ["Ann@example.org", "update", "1.0", "GiB", "set", "enabled", "Ann", "Ash"],
        ["bob@example.org", "create", "default", "set", "disabled", "Bob"],
    ]
    assert "line 2: ann@example.org: the password should have at least 8" in result.stderr
    assert "1 password has no scheme, so plaintext is assumed" in result.stderr
    assert "geheim" not in result.output
    assert admin.can_log_in("Ann@example.org")
    assert admin.client.get_account("bob@example.org").disabled
    report = json.loads(admin.run("import", str(admin.file), "--json").stdout)
    assert [each["action"] for each in report["accounts"]] == ["keep", "keep"]


@pytest.mark.parametrize("start", ["Email,Password\nann@example.org,", "ann@example.org:"])
def test_the_default_scheme_is_spelled_as_in_dovecot(admin: Admin, start: str) -> None:
    """It may have an encoding, and a hash that cannot match without one is rejected."""
    salted = (hashlib.sha256(b"secret-1salt").digest() + b"salt").hex()
    rounds = hashlib.pbkdf2_hmac("sha1", b"secret-2", b"salt", 5).hex()
    options = ("--create", "--default-scheme")
    result = admin.import_(start + salted, *options, "SSHA256", status=ExitCode.FAILED)
    assert "its scheme is SSHA256.HEX" in result.stderr
    for scheme, value, password in (
        ("ssha256.hex", salted, "secret-1"),
        ("PBKDF2", f"$1$salt$5${rounds}", "secret-2"),
        ("PLAIN.B64", "c2VjcmV0LTM=", "secret-3"),
        ("CLEARTEXT", "secret-4", "secret-4"),
    ):
        admin.import_(start + value, *options, scheme)
        assert admin.can_log_in("ann@example.org", password), scheme
    result = admin.import_(start + salted, *options, "SSHA256.B32", status=ExitCode.USAGE)
    assert "must be HEX, B64 or BASE64" in result.stderr


@pytest.mark.parametrize("start", ["Email,Password\nann@example.org,", "ann@example.org:"])
def test_the_default_scheme_applies_to_both_formats(admin: Admin, start: str) -> None:
    """A second import with the right scheme corrects the password of the first."""
    result = admin.import_(start + DIGEST, "--create", "--default-scheme", "plain")
    assert "is assumed" not in result.stderr
    assert admin.can_log_in("ann@example.org", DIGEST)
    admin.import_(start + DIGEST, "--default-scheme", "SSHA")
    assert admin.can_log_in("ann@example.org")
    result = admin.import_(
        start + "x",
        "--default-scheme",
        "PLAIN",
        status=ExitCode.FAILED if ":" in start else ExitCode.OK,
    )
    assert "placeholder" in result.stderr
    assert admin.can_log_in("ann@example.org")
    result = admin.import_(start + DIGEST, "--default-scheme", "ROT13", status=ExitCode.USAGE)
    assert "the default scheme must be one of PLAIN" in result.stderr


@pytest.mark.slow
@pytest.mark.parametrize("has_old_state", [False, True])
def test_repeated_import_keeps_or_reports_changes(admin: Admin, has_old_state: bool) -> None:
    """Only a value that has changed in the file is applied, or a lock that may have."""
    text = f"Email,Name,Password,Quota,Active\nann@example.org,Ann,{HASH},1G,no\n"
    admin.import_(text, "--create")
    if has_old_state:
        path = admin.file.with_name("users.import.json")
        saved = json.loads(path.read_text())
        path.write_text(json.dumps({key: saved[key] for key in ("salt", "digests")}))
    admin.run("update", "ann@example.org", "--max-bytes", "5G", "--personal-name", "Anna")
    admin.run("enable", "ann@example.org")
    result = admin.import_(text)
    account = admin.client.get_account("ann@example.org")
    assert (account.quota.max_bytes, account.disabled) == (5 << 30, has_old_state)
    assert "Anna" in result.stdout
    assert result.stderr.count("in mailraft (") == 3
    result = admin.import_(text.replace("1G", "2G").replace(HASH, "new secret").replace(",no", ","))
    assert "(5.0 GiB) is replaced with 2.0 GiB" in result.stderr
    assert "the password in mailraft is replaced" in result.stderr
    admin.client.delete_account("ann@example.org")
    assert "was deleted" in admin.import_(text, status=ExitCode.FAILED).stderr
    assert "created again" in admin.import_(text, "--create").stderr


@pytest.mark.slow
def test_only_a_person_gets_a_login(admin: Admin) -> None:
    """A repeated import also names the logins that an earlier release has made from other rows."""
    text = (
        "UPN,Password,Type,Licenses\n"
        "hall@example.org,RESOURCE,location,\n"
        "info@example.org,geheim,Shared,\n"
        "desk@example.org,,,Unlicensed\n"
        "ann@example.org,n/a,,E3\n"
    )
    assert "an earlier import" not in admin.import_(text, "--create").stderr
    assert admin.accounts() == {"info@example.org", "desk@example.org", "ann@example.org"}
    assert not any(map(admin.client.list_passwords, admin.accounts()))
    assert TEAM_ATTRIBUTE in admin.client.get_account("info@example.org").attributes
    assert admin.client.get_account("desk@example.org").disabled
    admin.client.create_account("hall@example.org")
    admin.client.set_password("ann@example.org", HASH)
    notices = admin.import_(text).stderr
    assert "account disable hall@example.org" in notices
    assert "account password ann@example.org --delete" in notices


@pytest.mark.slow
def test_secondary_addresses_take_nothing_over(admin: Admin) -> None:
    """Only a free address in a hosted domain becomes an alias, and its deletion is kept."""
    admin.client.create_account("eve")
    admin.client.set_alias("info@example.org", ["eve"])
    listed = " ".join(f"{each}@example.org" for each in ("a", "bob", "bob+x", "eve", "info", "two"))
    text = f"Email,Aliases\nann@example.org,{listed} a@a.test\nbob@example.org,two@example.org\n"
    assert admin.import_(text, "--create").stderr.count("is left out") == 7
    assert admin.aliases() == {"a@example.org": ["ann@example.org"], "info@example.org": ["eve"]}
    assert "a@example.org" not in admin.import_(text).stderr
    admin.client.delete_alias("a@example.org")
    assert "its alias was deleted" in admin.import_(text).stderr
    assert "a@example.org" not in admin.aliases()
