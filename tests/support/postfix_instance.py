"""Runs a private Postfix instance on loopback, with an SMTP sink for all external mail."""

from __future__ import annotations

import asyncio
import os
import shutil
import tempfile
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from pathlib import Path

from listeners import run_listener
from mailraft.cluster.kit.smtp_sink import OK, SinkMessage, SmtpSink
from mailraft.cluster.local import ports

SBIN = Path("/usr/sbin")
SERVICES = """\
pickup unix n - n 60 1 pickup
cleanup unix n - n - 0 cleanup
qmgr unix n - n 300 1 qmgr
rewrite unix - - n - - trivial-rewrite
bounce unix - - n - 0 bounce
defer unix - - n - 0 bounce
trace unix - - n - 0 bounce
verify unix - - n - 1 verify
flush unix n - n 1000? 0 flush
showq unix n - n - - showq
tlsmgr unix - - n 1000? 1 tlsmgr
proxymap unix - - n - - proxymap
smtp unix - - n - - smtp
lmtp unix - - n - - lmtp
error unix - - n - - error
retry unix - - n - - error
anvil unix - - n - 1 anvil
scache unix - - n - 1 scache
postlog unix-dgram n - n - 1 postlogd
"""


def find_missing_requirement() -> str:
    """Return why Postfix cannot run here, or "" if it can."""
    if not (SBIN / "postfix").exists():
        return "Postfix is not installed"
    return "" if os.geteuid() == 0 else "Postfix must be started by root"


@dataclass
class Postfix:
    """A running Postfix instance. `relayed` holds each external recipient with its message."""

    directory: Path
    smtp_port: int
    submission_port: int
    relayed: list[tuple[str, bytes]] = field(default_factory=list)

    def read_log(self) -> str:
        """Return the content of Postfix's mail log."""
        path = self.directory / "log" / "mail.log"
        return path.read_text(errors="replace") if path.exists() else ""

    async def wait_for_empty_queue(self) -> None:
        """Wait until Postfix has delivered all accepted mail.

        Fail if it has deferred any message.
        """
        queue = self.directory / "queue"
        async with asyncio.timeout(30):
            # Messages move between the queues in this order, so none is overlooked.
            while any(_has_files(queue / name) for name in ("incoming", "active")):  # noqa: ASYNC110
                await asyncio.sleep(0.02)
        assert not _has_files(queue / "deferred"), self.read_log()

    def count_queued(self) -> int:
        """Return the number of messages that Postfix has accepted and not yet delivered."""
        queues = (self.directory / "queue" / name for name in ("incoming", "active", "deferred"))
        return sum(len(files) for queue in queues for _, _, files in os.walk(queue))

    def record_relayed(self, message: SinkMessage) -> str:
        """Accept a message as the external SMTP server, and record it in `relayed`."""
        self.relayed += [(each, message.content) for each in message.recipients]
        return OK


@asynccontextmanager
async def run_postfix(
    settings: Mapping[str, str], submission_settings: Mapping[str, str]
) -> AsyncIterator[Postfix]:
    """Start Postfix with these main.cf settings and overrides for the submission service."""
    # The user postfix cannot enter pytest's temporary directories.
    directory = Path(tempfile.mkdtemp(prefix="mailraft-postfix-"))
    try:
        instance = Postfix(directory, *ports.choose(2))
        # Without the extension DSN at the next hop, Postfix reports the relaying itself.
        sink = SmtpSink(instance.record_relayed, extensions=("8BITMIME", "SMTPUTF8"))
        async with run_listener(sink.serve) as sink_port:
            _configure(instance, sink_port, settings, submission_settings)
            try:
                assert await _control(instance, "start") == 0, instance.read_log()
                yield instance
            finally:
                await _control(instance, "abort")
    finally:
        shutil.rmtree(directory, ignore_errors=True)


def _configure(
    instance: Postfix, sink_port: int, settings: Mapping[str, str], submission: Mapping[str, str]
) -> None:
    directory = instance.directory
    directory.chmod(0o755)
    for name in ("etc", "queue", "data", "log"):
        (directory / name).mkdir(0o755)
    shutil.chown(directory / "data", "postfix")
    isolation = {
        "compatibility_level": "3.6",
        "queue_directory": directory / "queue",
        "data_directory": directory / "data",
        "maillog_file": directory / "log" / "mail.log",
        "maillog_file_prefixes": directory,
        "inet_interfaces": "127.0.0.1",
        "inet_protocols": "ipv4",
        "mynetworks": "",
        "relayhost": f"[127.0.0.1]:{sink_port}",
        "smtp_dns_support_level": "disabled",
        "lmtp_dns_support_level": "disabled",
        "smtpd_peername_lookup": "no",
        "local_transport": "error:local delivery is disabled",
        "local_recipient_maps": "",
        "alias_maps": "",
        "alias_database": "",
        "in_flow_delay": "0",
        "smtpd_error_sleep_time": "0",
    }
    lines = [f"{name} = {value}\n" for name, value in {**settings, **isolation}.items()]
    (directory / "etc" / "main.cf").write_text("".join(lines))
    overrides = "".join(f" -o {name}={value}" for name, value in submission.items())
    (directory / "etc" / "master.cf").write_text(
        f"127.0.0.1:{instance.smtp_port} inet n - n - - smtpd\n"
        f"127.0.0.1:{instance.submission_port} inet n - n - - smtpd{overrides}\n{SERVICES}"
    )
    # Postfix pauses while its configuration files are less than a second old.
    for path in (directory / "etc").iterdir():
        os.utime(path, (0, 0))


async def _control(instance: Postfix, command: str) -> int:
    process = await asyncio.create_subprocess_exec(
        SBIN / "postfix", "-c", instance.directory / "etc", command
    )
    return await process.wait()


def _has_files(directory: Path) -> bool:
    return any(files for _, _, files in os.walk(directory))
