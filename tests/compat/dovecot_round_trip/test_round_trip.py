"""Moves users from the Dovecot of each supported Debian release to mailraft, and back again."""

from __future__ import annotations

import asyncio
import datetime as dt
import json
import poplib
import random
import re
import shutil
import subprocess
from contextlib import closing
from pathlib import Path

import pytest
from imapclient import imap_utf7
from imapclient.exceptions import LoginError
from tests.compat.dovecot_round_trip.roots import build_dovecot_root
from tests.compat.dovecot_round_trip.server import PASSWORD, ChrootDovecot, log_in

import debian_hosts
from cli_runner import run_line
from imap_gateway import run_gateway
from mailraft.migrate.corpus import Corpus, default_path
from served_node import serve_node

MISSING = debian_hosts.find_missing_requirement()
pytestmark = [pytest.mark.timeout(3600), pytest.mark.skipif(bool(MISSING), reason=MISSING)]

RELEASES = {"2.4": debian_hosts.DEBIAN_13, "2.3": debian_hosts.DEBIAN_12}
ANNA = "anna@example.org"
BOB = "bob@example.org"
CAROL = "carol@example.org"
UNUSED = "unused@example.org"
SCHEMES = {ANNA: "ARGON2ID", BOB: "SHA512-CRYPT", CAROL: "BLF-CRYPT", UNUSED: "SSHA256"}
QUOTAS = {
    "2.3": "userdb_quota_rule=*:storage=5G:messages=1000",
    "2.4": "userdb_quota_storage_size=5G userdb_quota_message_count=1000",
}
DEFAULT_QUOTAS = {
    "2.3": "plugin {\n  quota_rule = *:storage=1M:messages=5\n}\n",
    "2.4": "quota_storage_size = 1M\nquota_message_count = 5\n",
}
GLOBAL_ACLS = {
    "2.3": "plugin {\n  acl = vfile:/etc/dovecot/global-acl\n}\n",
    "2.4": "acl_global_path = /etc/dovecot/global-acl\n",
}
FOLDERS = {
    "INBOX": {BOB: "lrs"},
    "Private": {},
    "Entwürfe": {CAROL: "l"},
    "R&D": {"$sales": "lr", BOB: "lrswite"},
    "R&D/example.com": {"anyone": "lr", CAROL: "lrwik"},
    "R&D/日本語 v1.2": {BOB: "lrswipkxtea"},
    "Почта": {"authenticated": "lr"},
}
FLAGS = ("\\Seen", "\\Answered", "\\Flagged", "\\Draft", "$Forwarded", "Travel")
SCRIPT = b'require "fileinto";\nif header :is "subject" "filed" { fileinto "R&D/example.com"; }\n'
MAILDIRS = "root/var/vmail/%u"


@pytest.fixture(params=RELEASES)
def dovecot(request, tmp_path, monkeypatch):
    """Yield a Dovecot that has users, in an overlay of its root file system."""
    base = build_dovecot_root(RELEASES[request.param])
    monkeypatch.chdir(tmp_path)
    for name in ("upper", "work", "root", "node"):
        Path(name).mkdir(mode=0o755)
    layers = f"lowerdir={base},upperdir=upper,workdir=work"
    subprocess.run(["mount", "-t", "overlay", "overlay", "-o", layers, "root"], check=True)
    try:
        server = ChrootDovecot(tmp_path / "root", request.param)
        print("\nDovecot", server.run("dovecot", "--version").strip())
        write_users(server)
        monkeypatch.setenv("MAILRAFT_IMAP_PASSWORD", PASSWORD)
        yield server
    finally:
        # Dovecot's child processes may outlive their master for a moment.
        subprocess.run(["umount", "--lazy", tmp_path / "root"], check=True)


@pytest.fixture
def node(dovecot, tmp_path, monkeypatch):
    """Yield the address of a node with Dovecot's users, to which the commands connect."""
    with serve_node(tmp_path / "node") as address:
        monkeypatch.setenv("MAILRAFT_SERVER", address)
        monkeypatch.setenv("MAILRAFT_INSECURE", "1")
        run(f"account import {dovecot.root}/etc/dovecot/users --create")
        run(f"group create sales@example.org --member {CAROL}")
        yield address


def write_users(dovecot):
    """Write the passwd-files, with hashes that this Dovecot has made."""
    fields = {ANNA: QUOTAS[dovecot.version], CAROL: "userdb_acl_groups=sales"}
    lines = [f"locked@example.org:{{PLAIN}}{PASSWORD}::::::nologin\n"]
    for user, scheme in SCHEMES.items():
        hashed = dovecot.run("doveadm", "pw", "-s", scheme, "-p", PASSWORD).strip()
        lines.append(f"{user}:{hashed}::::::{fields.get(user, '')}\n")
    (dovecot.root / "etc/dovecot/users").write_text("".join(lines))
    (dovecot.root / "etc/dovecot/master-users").write_text(f"admin:{{PLAIN}}{PASSWORD}\n")


def run(line, statuses=(0,)):
    """Run a mailraft command, and return its JSON output."""
    result = run_line(f"{line} --json")
    assert result.exit_code in statuses, result.output
    return json.loads(result.stdout)


def call_with_gateway(node, function):
    """Return the result of a function of the IMAP port of a gateway."""

    async def call():
        async with run_gateway(node, real_logins=True) as port:
            return await asyncio.to_thread(function, port)

    return asyncio.run(call())


def fill(dovecot):
    """Give anna shared folders, mail with gaps in its UIDs, and a Sieve script."""
    rng = random.Random(1)
    with log_in(dovecot.imap_port, ANNA) as imap:
        for folder in list(FOLDERS)[1:]:
            imap.create_folder(folder)
        for folder, acl in FOLDERS.items():
            if folder != "Private":
                imap.subscribe_folder(folder)
            for identifier, rights in acl.items():
                imap.setacl(folder, identifier, rights)
            for each in Corpus(default_path()):
                received = dt.datetime.fromtimestamp(rng.randrange(10**9, 17 * 10**8), dt.UTC)
                # imapclient refuses NUL in a literal (RFC 9051 section 4.3).
                raw = each.raw.replace(b"\0", b" ")
                imap.append(folder, raw, rng.sample(FLAGS, rng.randrange(4)), received)
            imap.select_folder(folder)
            imap.delete_messages([2])
            imap.expunge()
    dovecot.run("doveadm", "sieve", "put", "-u", ANNA, "-a", "rules", stdin=SCRIPT)
    dovecot.run("doveadm", "quota", "get", "-u", UNUSED)


def read_rights(port, folders=FOLDERS, users=(BOB, CAROL)):
    """Return what MYRIGHTS reports to each user for each of anna's folders."""
    rights = {}
    for user in users:
        with log_in(port, user) as imap:
            for folder in folders:
                name = b'"%b"' % imap_utf7.encode(f"Shared/{ANNA}/{folder}")
                status, [response] = imap._imap.myrights(name)
                letters = response.split()[-1].decode() if status == "OK" else ""
                rights[user, folder] = set(letters) - set('cd"')
    return rights


def observe(port):
    """Return the mail, the subscriptions, the effective rights and the quotas that IMAP shows."""
    messages = {}
    with log_in(port, ANNA) as imap:
        subscriptions = {name for *_, name in imap.list_sub_folders()} & FOLDERS.keys()
        for folder in FOLDERS:
            validity = imap.select_folder(folder, readonly=True)[b"UIDVALIDITY"]
            for uid, each in imap.fetch(
                imap.search(), ["FLAGS", "INTERNALDATE", "BODY.PEEK[]"]
            ).items():
                flags = set(each[b"FLAGS"]) - {b"\\Recent"}
                messages[folder, validity, uid] = flags, each[b"INTERNALDATE"], each[b"BODY[]"]
    quotas = {}
    for user in (ANNA, BOB, CAROL):
        with log_in(port, user) as imap:
            _, (_, responses) = imap._imap.getquotaroot("INBOX")
            quotas[user] = re.findall(rb"(STORAGE|MESSAGE) \d+ (\d+)", responses[0] or b"")
    with pytest.raises(LoginError):
        log_in(port, "locked@example.org")
    return {
        "messages": messages,
        "subscriptions": subscriptions,
        "rights": read_rights(port),
        "quotas": quotas,
    }


def compare(label, actual, expected):
    """Assert that two observations are equal, and print their sizes."""
    for kind in expected:
        assert actual[kind] == expected[kind], f"{label}: {kind}"
    print(f"{label}: equal", {kind: len(each) for kind, each in expected.items()})


def read_uidls(dovecot):
    """Return the UIDLs of anna's maildrop."""
    with closing(poplib.POP3("127.0.0.1", dovecot.pop3_port, timeout=120)) as pop3:
        pop3.user(ANNA)
        pop3.pass_(PASSWORD)
        return pop3.uidl()[1]


def export():
    """Replace Dovecot's users and mail with those of mailraft."""
    shutil.rmtree("root/var/vmail", ignore_errors=True)
    run("account export root/etc/dovecot/users --force")
    run("mail export --all root/var/vmail --format maildir")


@pytest.mark.parametrize("source", ["files", "imap"])
def test_round_trip(dovecot, node, source):
    """Users see the same in Dovecot, in mailraft, and in Dovecot again."""
    with dovecot.serve():
        fill(dovecot)
        before = observe(dovecot.imap_port)
        uidls = read_uidls(dovecot)
        if source == "files":
            run(f"mail import --all {MAILDIRS} --keep-uids --keep-rights")
        else:
            url = f"imap://%u*admin@127.0.0.1:{dovecot.imap_port}"
            run(f"mail import --match {ANNA} {url} --keep-uids --keep-rights --sieve {MAILDIRS}")
    assert before["quotas"][ANNA] == [(b"STORAGE", b"5242880"), (b"MESSAGE", b"1000")]
    assert before["rights"][CAROL, "R&D"] == set("lr")
    assert len(before["messages"]) == len(uidls) * len(FOLDERS) > 0
    compare(f"in mailraft, from {source}", call_with_gateway(node, observe), before)
    strangers = ["eve@example.net"] if source == "imap" else []
    for each in strangers:
        Path("stranger").write_text(f"{each}:{{PLAIN}}{PASSWORD}\n")
        run("account import stranger --create")
    export()
    with dovecot.serve(DEFAULT_QUOTAS[dovecot.version]):
        dovecot.run("doveadm", "acl", "recalc", "-A")
        compare("back in Dovecot", observe(dovecot.imap_port), before)
        assert not any(read_rights(dovecot.imap_port, users=strangers).values())
        assert read_uidls(dovecot) == uidls
        dovecot.run("/usr/lib/dovecot/dovecot-lda", "-d", ANNA, stdin=b"Subject: filed\n\ntext\n")
        with log_in(dovecot.imap_port, BOB) as imap:
            shared = f"Shared/{ANNA}/R&D/example.com"
            assert shared in [name for *_, name in imap.list_folders()]
            assert imap.select_folder(shared, readonly=True)[b"EXISTS"] == len(uidls) + 1


@pytest.mark.usefixtures("node")
def test_every_password_scheme_returns(dovecot):
    """Dovecot accepts each kind of hash that mailraft keeps, and the one that it makes."""
    lines = (default_path() / "password_hashes.txt").read_text().splitlines()
    fields = [e for e in lines if not e.startswith(("#", "{CLEAR", "{PLAIN.", "{PLAIN-TRUNC"))]
    users = {BOB if "DIGEST-MD5" in e else f"user{n}@example.org": e for n, e in enumerate(fields)}
    Path("hashes").write_text("".join(f"{user}:{field}\n" for user, field in users.items()))
    run("account import hashes --create")
    run("account export root/etc/dovecot/users --force")
    rejected = []
    with dovecot.serve():
        for user, field in users.items():
            try:
                log_in(dovecot.imap_port, user).logout()
            except LoginError:
                rejected.append(field)
    print(f"{len(users)} hashes, {len(rejected)} rejected")
    assert rejected == []


@pytest.mark.parametrize("source", ["files", "imap"])
def test_random_lists_are_never_widened(dovecot, node, source):
    """With negative, overriding and global entries, nobody gets a right that Dovecot withheld."""
    rng = random.Random(source)
    identifiers = ["anyone", "authenticated", "group=sales", "group-override=sales"]
    identifiers += [f"user={each}" for each in (BOB, CAROL, BOB, CAROL, "bob", BOB.title())]

    def choose_entries(count):
        return [
            f"{'-' * (rng.random() < 0.15)}{each} {rng.choice(['l', 'lr', 'lrs', 'lrwi'])}\n"
            for each in rng.sample(identifiers, count)
        ]

    folders = [f"F{number:03}" for number in range(100)]
    global_lines = [f"F* user={ANNA} lrswipkxtea\n"]
    # GETACL does not show the owner an entry that matches only the shared name.
    prefixes = ["", "*", *["Shared/*/"] * (source == "files")]
    for folder in folders:
        directory = dovecot.root / "var/vmail" / ANNA / f".{folder}"
        for state in ("cur", "new", "tmp"):
            (directory / state).mkdir(parents=True)
        (directory / "dovecot-acl").write_text("".join(choose_entries(rng.randrange(1, 4))))
        global_lines += [
            f"{rng.choice(prefixes)}{folder} {e}" for e in choose_entries(rng.randrange(3))
        ]
    Path("root/etc/dovecot/global-acl").write_text("".join(global_lines))
    location = f"imap://{ANNA}@127.0.0.1:{dovecot.imap_port}"
    if source == "files":
        location = f"root/var/vmail/{ANNA} --global-acl root/etc/dovecot/global-acl"
        location += " --shared-prefix Shared/%u/"
    with dovecot.serve(GLOBAL_ACLS[dovecot.version]):
        if source == "imap":  # A negative global entry can hide a folder even from its owner.
            with log_in(dovecot.imap_port, ANNA) as imap:
                folders = [name for *_, name in imap.list_folders(pattern="F*")]
        before = read_rights(dovecot.imap_port, folders)
        skipped = run(f"mail import {ANNA} {location} --keep-rights", (1,))["skipped"]
    after = call_with_gateway(node, lambda port: read_rights(port, folders))
    assert [key for key in before if after[key] - before[key]] == []
    narrowed = [folder for user, folder in before if after[user, folder] != before[user, folder]]
    assert [each for each in narrowed if each not in str(skipped)] == []
    assert any(after.values())
    print(f"{source}: {len(before)} rights, 0 widened, {len(narrowed)} narrowed and reported")


@pytest.mark.usefixtures("node")
@pytest.mark.parametrize("dovecot", ["2.3"], indirect=True)
def test_folders_that_are_hidden_from_the_master_user_are_not_absent(dovecot):
    """Without the manual's acl_user, the import fails instead of finding no mail."""
    with dovecot.serve("plugin {\n  acl_user = admin\n}\n"):
        report = run(f"mail import {ANNA} imap://{ANNA}*admin@127.0.0.1:{dovecot.imap_port}", (1,))
    assert report["skipped"][0].startswith("INBOX: ")
