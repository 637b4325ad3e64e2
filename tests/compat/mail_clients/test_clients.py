"""Tests of real mail clients against a gateway process.

Clients that are not installed are skipped.
"""

from __future__ import annotations

import os
import pty
import re
import shutil
import ssl
import subprocess
import sys
import time
from collections.abc import AsyncIterator, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

import pytest
from imapclient import FLAGGED, SEEN, IMAPClient

from mailraft.cluster.control.topology.addresses import split_address
from mailraft.cluster.local import ports
from mailraft.cluster.local.child import ChildProcess
from mailraft.cluster.local.cluster import LocalCluster, LocalOptions
from mailraft.cluster.process import settings
from mailraft.passwords import hashes as passwords

pytestmark = pytest.mark.timeout(1800)
MESSAGE_COUNT, CHANGE_COUNT, CLIENT_PAIRS = 30, 10_000, 25
# imaplib2 reads and writes one TLS connection from two threads. On a busy machine, it can hang if a
# session ticket of TLS 1.3 arrives while it sends its first command, whichever server it talks to.
OFFLINEIMAP_OPENSSL_CONFIG = """\
openssl_conf = library
[library]
ssl_conf = contexts
[contexts]
system_default = protocols
[protocols]
MaxProtocol = TLSv1.2
"""


def make_message(number: int) -> bytes:
    """Return a small message whose subject and Message-ID contain the number."""
    head = f"From: bob@example.org\r\nMessage-ID: <{number}@example.org>\r\nSubject: mail {number}"
    return f"{head}\r\nContent-Type: text/plain; charset=utf-8\r\n\r\nGrüße\r\n".encode()


@pytest.fixture
async def cluster(tmp_path: Path) -> AsyncIterator[LocalCluster]:
    """Yield a local cluster in which alice has messages in her INBOX and an empty Archive."""
    async with LocalCluster(tmp_path / "cluster", LocalOptions(3, 1, imap_port=0)) as local_cluster:
        await local_cluster.wait_ready()
        async with local_cluster.client() as client:
            await client.create_account("alice")
            await client.set_password("alice", passwords.hash_password("secret"))
            await client.create_mailbox("alice", "Archive")
            await client.append(
                "alice", [make_message(each) for each in range(1, MESSAGE_COUNT + 1)]
            )
        yield local_cluster


@pytest.fixture
def imap(cluster: LocalCluster) -> Iterator[IMAPClient]:
    """Yield an IMAP client that is logged in as alice and has selected the INBOX."""
    with IMAPClient(*split_address(cluster.imap_address), ssl=False, timeout=60) as imap_client:
        imap_client.starttls(ssl.create_default_context(cafile=f"{cluster.certs_folder}/ca.pem"))
        imap_client.login("alice", "secret")
        imap_client.select_folder("INBOX")
        yield imap_client


def require_program(program: str) -> str:
    """Return the path of a program, or skip the test if it is not installed."""
    return shutil.which(program) or pytest.skip(f"{program} is not installed")


def run(home: Path, program: str, *arguments: str | Path) -> bytes:
    """Run a program with the given home directory, assert that it succeeds, and return its
    output.
    """
    command = [require_program(program), *arguments]
    environment = {"HOME": str(home)}
    if program == "offlineimap":
        openssl_config = home / "openssl.cnf"
        openssl_config.write_text(OFFLINEIMAP_OPENSSL_CONFIG)
        environment["OPENSSL_CONF"] = str(openssl_config)
    process = subprocess.run(
        command, env=environment, capture_output=True, timeout=120, check=False
    )
    assert process.returncode == 0, process.stderr
    return process.stdout


SYNCHRONIZERS = {
    "mbsync -a": """\
IMAPStore far
Host localhost
Port {port}
User alice
Pass secret
AuthMechs LOGIN
SSLType STARTTLS
CertificateFile {certs}/ca.pem

MaildirStore near
Path {home}/mail/
Inbox {home}/mail/INBOX

Channel all
Far :far:
Near :near:
Patterns *
Create Both
Expunge Both
""",
    "offlineimap -o": """\
[general]
accounts = alice
[Account alice]
localrepository = near
remoterepository = far
[Repository near]
type = Maildir
localfolders = {home}/mail
[Repository far]
type = IMAP
remotehost = localhost
remoteport = {port}
remoteuser = alice
remotepass = secret
ssl = no
sslcacertfile = {certs}/ca.pem
""",
}


@pytest.mark.parametrize("command", SYNCHRONIZERS)
def test_synchronization_works_in_both_directions(
    command: str, cluster: LocalCluster, imap: IMAPClient, tmp_path: Path
) -> None:
    """Both mbsync and offlineimap synchronize messages, flags and deletions in each direction."""
    config, inbox = tmp_path / "config", tmp_path / "mail/INBOX"
    config.write_text(
        SYNCHRONIZERS[command].format(port=imap.port, certs=cluster.certs_folder, home=tmp_path)
    )
    inbox.parent.mkdir()

    def synchronize() -> dict[int, Path]:
        run(tmp_path, *command.split(), "-c", config)
        return {
            int(entry.read_bytes().split(b"Subject: mail")[1].split()[0]): entry
            for entry in inbox.glob("*/*")
        }

    files = synchronize()
    assert len(files) == MESSAGE_COUNT
    files[1].rename(inbox / "cur" / f"{files[1].name.partition(':')[0]}:2,F")
    files[2].unlink()
    (inbox / "new/1.written.here").write_bytes(make_message(100).replace(b"\r", b""))
    imap.add_flags(3, [SEEN])
    imap.move(4, "Archive")
    imap.append("INBOX", make_message(200))
    files = synchronize()
    assert sorted(files) == [1, 3, *range(5, MESSAGE_COUNT + 1), 100, 200]
    assert files[3].name.endswith(",S")
    assert imap.search("FLAGGED") == [1]
    assert imap.search() == [1, 3, *range(5, MESSAGE_COUNT + 3)]
    assert synchronize() == files


@pytest.mark.parametrize("operation", ["rename", "restore", "lossy restore"])
def test_mbsync_continues_in_a_copy_of_its_account(
    operation: str, cluster: LocalCluster, imap: IMAPClient, tmp_path: Path
) -> None:
    """It accepts the new UIDVALIDITY, keeps its files, and fetches the mail that arrives later.

    If it has a message that the backup lacks, it stops instead of deleting the last copy.
    """
    config = tmp_path / "config"
    config.write_text(
        SYNCHRONIZERS["mbsync -a"].format(port=imap.port, certs=cluster.certs_folder, home=tmp_path)
    )
    (tmp_path / "mail").mkdir()

    def synchronize() -> set[Path]:
        run(tmp_path, "mbsync", "-a", "-c", config)
        return set(tmp_path.glob("mail/*/[cn][ue][rw]/*"))

    def run_command(*arguments: str | Path) -> None:
        connection = "--server", cluster.router_address, "--certs", cluster.certs_folder
        run(tmp_path, sys.executable, "-m", "mailraft.cluster.cli", *arguments, *connection)

    imap.copy([1, 2, 3], "Archive")
    synchronize()
    imap.delete_messages([1, 5, MESSAGE_COUNT])
    imap.expunge()
    before = synchronize()
    assert len(before) == MESSAGE_COUNT
    imap.close_folder()
    if operation == "rename":
        run_command("account", "rename", "alice", "alice.miller", "--yes")
    else:
        run_command("backup", "create", "--store", tmp_path / "store")
        if operation == "lossy restore":
            imap.append("INBOX", make_message(99))
            before = synchronize()
        run_command("account", "delete", "alice", "--yes")
        run_command("restore", "account", "alice", "--store", tmp_path / "store")
    (tmp_path / "new.eml").write_bytes(make_message(100))
    name = "alice.miller" if operation == "rename" else "alice"
    run_command("mail", "deliver", tmp_path / "new.eml", "--to", name)
    if operation == "lossy restore":
        with pytest.raises(AssertionError, match="backup that lacks your mail from UID 31"):
            synchronize()
        assert set(tmp_path.glob("mail/*/[cn][ue][rw]/*")) == before
        return
    after = synchronize()
    assert before < after
    [added] = after - before
    assert b"Subject: mail 100" in added.read_bytes()


def test_neomutt(cluster: LocalCluster, imap: IMAPClient, tmp_path: Path) -> None:
    """NeoMutt can read one message, flag a second, and move a third to another mailbox."""
    (tmp_path / "rc").write_text(
        f"set folder=imap://alice@localhost:{imap.port} spoolfile=+INBOX imap_pass=secret\n"
        f"set ssl_ca_certificates_file={cluster.certs_folder}/ca.pem sort=mailbox-order\n"
        f"set delete=yes confirmappend=no imap_qresync=yes header_cache={tmp_path}/cache\n"
        "push '1<enter><display-message><exit>2<enter><flag-message>"
        "3<enter><save-message><kill-line>+Archive<enter><quit>'\n"
    )
    command = [require_program("neomutt"), "-n", "-F", tmp_path / "rc"]
    screen, terminal = pty.openpty()
    env, screen_output = {"HOME": str(tmp_path), "TERM": "xterm", "LANG": "C.UTF-8"}, b""
    with subprocess.Popen(["timeout", "60", *command], stdin=terminal, stdout=terminal, env=env):
        os.close(terminal)
        with suppress(OSError):  # Reading fails once NeoMutt has exited.
            while True:
                screen_output += os.read(screen, 65536)
    os.close(screen)
    assert (imap.search("SEEN"), imap.search("FLAGGED")) == ([1], [2]), screen_output[-500:]
    assert 3 not in imap.search()
    assert imap.folder_status("Archive")[b"MESSAGES"] == 1


def test_curl(cluster: LocalCluster, tmp_path: Path) -> None:
    """The curl tool can list mailboxes, and upload, search and fetch messages."""
    trust = ("--ssl-reqd", "--cacert", f"{cluster.certs_folder}/ca.pem")
    curl, url = ("curl", "-sS", "-u", "alice:secret", *trust), f"imap://{cluster.imap_address}"
    (tmp_path / "mail").write_bytes(make_message(100))
    assert b'"Archive"' in run(tmp_path, *curl, url)
    run(tmp_path, *curl, "-T", tmp_path / "mail", f"{url}/Archive")
    assert run(tmp_path, *curl, f"{url}/Archive?SUBJECT%20100") == b"* SEARCH 1\r\n"
    assert run(tmp_path, *curl, f"{url}/Archive;UID=1") == make_message(100)


def test_imapclient(imap: IMAPClient) -> None:
    """IMAPClient can parse the envelope, structure and body of every unusual message in the test
    data.
    """
    imap.create_folder("Entwürfe/alt")
    unusual_messages = [
        each.read_bytes() for each in sorted((Path(__file__).parents[2] / "data").glob("*.eml"))
    ]
    unusual_messages = [each for each in unusual_messages if b"\0" not in each]
    imap.multiappend("Entwürfe/alt", unusual_messages)
    imap.select_folder("Entwürfe/alt")
    fetched = imap.fetch(imap.sort("SUBJECT"), ["ENVELOPE", "BODYSTRUCTURE", "BODY[]"])
    # IMAPClient converts every kind of line ending before it sends a message.
    with_crlf = [re.sub(rb"\r\n|\r|\n", b"\r\n", each) for each in unusual_messages]
    assert [fetched[uid][b"BODY[]"] for uid in sorted(fetched)] == with_crlf


def count_visible_changes(port_pair: tuple[int, int], name: str) -> int:
    """Make changes through one gateway port, and check each immediately through the other.

    The two clients use the mailbox `name`. Return the number of changes that the second client saw.
    """
    with (
        IMAPClient("127.0.0.1", port_pair[0], ssl=False, timeout=60) as writer,
        IMAPClient("127.0.0.1", port_pair[1], ssl=False, timeout=60) as observer,
    ):
        for each in (writer, observer):
            each.login("alice", "secret")
        writer.create_folder(f"{name}/old")
        for each in (writer, observer):
            each.select_folder(name)
        visible_count = 0
        for uid in range(1, CHANGE_COUNT // CLIENT_PAIRS // 4 + 1):
            writer.multiappend(name, [make_message(uid)])
            visible_count += observer.search() == [uid]
            writer.add_flags(uid, [FLAGGED])
            visible_count += FLAGGED in observer.get_flags(uid)[uid]
            writer.copy(uid, f"{name}/old")
            visible_count += observer.folder_status(f"{name}/old")[b"MESSAGES"] == 2 * uid - 1
            writer.move(uid, f"{name}/old")
            visible_count += observer.search() == []
    return visible_count


def test_two_gateways(cluster: LocalCluster, imap: IMAPClient, tmp_path: Path) -> None:
    """A change made through one gateway is visible to the next command at another gateway."""
    [port], config = ports.choose(1), tmp_path / "second.toml"
    values = {"server": cluster.router_address, "certs_folder": cluster.certs_folder}
    settings.dump(config, {**values, "name": "second", "imap_address": f"127.0.0.1:{port}"})
    second = ChildProcess("second", ("gateway", "--config", str(config)), tmp_path / "second.log")
    second.start()
    try:
        while not ports.accepts(port):
            second.check_running()
            time.sleep(0.1)
        port_pairs = [(imap.port, port), (port, imap.port)]
        with ThreadPoolExecutor(CLIENT_PAIRS) as pool:
            visible_counts = pool.map(
                lambda n: count_visible_changes(port_pairs[n % 2], f"pair {n}"), range(CLIENT_PAIRS)
            )
            assert sum(visible_counts) == CHANGE_COUNT
    finally:
        second.kill()
