"""Runs scripts with Pigeonhole's `sieve-test`, which is the reference."""

from __future__ import annotations

import os
import pwd
import re
import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.compat.sieve import site
from tests.compat.sieve.outcome import (
    COMPILE_ERROR,
    CRASH,
    RUNTIME_ERROR,
    SUCCESS,
    Job,
    Outcome,
    describe_edits,
    describe_store,
)

from mailraft.sieve.scanners import Scanner

PROGRAM = shutil.which("sieve-test")
UNAVAILABLE = "Debian's package dovecot-sieve is not installed"
_MAILDIR_FLAGS = {"D": "\\Draft", "F": "\\Flagged", "R": "\\Answered", "S": "\\Seen"}
_NOTIFICATION = re.compile(r" \* send notification with method .*?\n\n", re.DOTALL)
_VACATION = re.compile(
    r" \* send vacation message:\n(.*?)\nSTART MESSAGE\n(.*)\nEND MESSAGE\n", re.DOTALL
)


class Reference:
    """A private home directory in which `sieve-test` runs. It sends no mail."""

    def __init__(self, home: Path, spam: Scanner) -> None:
        self._home = home
        (home / "included").mkdir()
        # Dovecot's programs normally receive their settings in the environment from doveconf.
        # Passing them directly avoids that process, which takes more than half of the time.
        settings = {
            "doveconf_env": "1",
            "mail_location": f"maildir:{home}/mail:LAYOUT=fs:INDEX=MEMORY:UTF-8",
            "mail_fsync": "never",
            "stats_writer_socket_path": "",
            "postmaster_address": "postmaster@example.org",
            "namespace": "inbox",
            "namespace/inbox/name": "inbox",
            "namespace/inbox/inbox": "yes",
            "namespace/inbox/separator": "/",
            "namespace/inbox/mailbox": " ".join(site.MAILBOXES),
        }
        for name, use in site.MAILBOXES.items():
            values = {"name": name, "auto": "create", "special_use": use}
            settings |= {f"namespace/inbox/mailbox/{name}/{k}": v for k, v in values.items()}
        plugin = {"sieve": f"file:{home}/included", **site.list_pigeonhole_settings(spam)}
        settings |= {"plugin": "", **{f"plugin/{key}": value for key, value in plugin.items()}}
        if os.geteuid() == 0:  # sieve-test refuses to access mail as root.
            user = pwd.getpwnam("nobody")
            settings |= {"mail_uid": str(user.pw_uid), "mail_gid": str(user.pw_gid)}
            for path in (home, home / "included"):
                os.chown(path, user.pw_uid, user.pw_gid)
        self._environment = {key.upper(): value for key, value in settings.items()}
        self._environment |= {"HOME": str(home), "USER": "alice", "TZ": site.POSIX_ZONE}

    def run(self, job: Job) -> Outcome:
        """Filter the message and return the outcome."""
        home = self._home
        for path in (*home.glob("*.svbin"), *home.glob("included/*")):
            path.unlink()
        for name, source in job.included.items():
            self._write_script(home / "included" / f"{name}.sieve", source)
        paths = [home / f"script{index}.sieve" for index in range(len(job.scripts))]
        for path, source in zip(paths, job.scripts, strict=True):
            self._write_script(path, source)
        (home / "message").write_bytes(job.sample.raw)
        command = [PROGRAM, "-f", job.envelope.sender]
        command += ["-a", job.envelope.recipient, "-r", job.envelope.recipient]
        command += [word for path in paths[:-1] for word in ("-s", path)]
        command += [*(["-e"] if job.execute else []), paths[-1], home / "message"]
        process = subprocess.run(
            command, env=self._environment, capture_output=True, check=False, timeout=60
        )
        log = re.sub(".*: warning: .*\n", "", process.stderr.decode(errors="replace"))
        stored = self._take_stored_messages(job.sample.raw) if job.execute else []
        if process.returncode == 0:
            actions = stored if job.execute else _parse(process.stdout.decode(errors="replace"))
            return Outcome(SUCCESS, tuple(sorted(actions)))
        if process.returncode < 0 or "corrupt binary" in log:
            return Outcome(CRASH, error=log)
        if "failed to compile" in log:
            return Outcome(COMPILE_ERROR, error=log)
        if "final result: failed" in log:
            return Outcome(RUNTIME_ERROR, error=log)
        raise RuntimeError(f"sieve-test failed with status {process.returncode}: {log}")

    def _write_script(self, path: Path, source: str) -> None:
        path.write_bytes(site.translate_for_reference(source).encode())

    def _take_stored_messages(self, original: bytes) -> list[str]:
        root, stored = self._home / "mail", []
        for path in (*root.glob("**/cur/*"), *root.glob("**/new/*")):
            folder, flags = path.parent.parent, dict(_MAILDIR_FLAGS)
            if (keywords := folder / "dovecot-keywords").exists():
                for number, keyword in map(str.split, keywords.read_text().splitlines()):
                    flags[chr(ord("a") + int(number))] = keyword
            stored.append(
                describe_store(
                    "INBOX" if folder == root else str(folder.relative_to(root)),
                    (flags[letter] for letter in path.name.partition(":2,")[2]),
                    *describe_edits(original, path.read_bytes()),
                )
            )
        shutil.rmtree(root, ignore_errors=True)
        return stored


@contextmanager
def open_reference(spam: Scanner = site.SPAM_SCORE) -> Iterator[Reference]:
    """Provide a reference whose files are removed afterwards."""
    with tempfile.TemporaryDirectory(prefix="sieve-") as directory:
        yield Reference(Path(directory), spam)


def _parse(output: str) -> list[str]:
    """Return the descriptions of the actions that `sieve-test` has printed."""
    actions = []
    if vacation := _VACATION.search(output):
        values = dict(re.findall(r"=> (\w+) *: (.*)", vacation[1]))
        details = (int(values["seconds"]), values.get("subject"), values.get("from"), vacation[2])
        actions.append(f"vacation {details}")
        output = output.replace(vacation[0], "")
    for notification in _NOTIFICATION.finditer(output):
        values = dict(re.findall(r"=> (\w+) *: (.*)", notification[0]))
        for recipient in re.findall(r"\+ (?:To|Cc): (.*)", notification[0]):
            details = (recipient, int(values["importance"]), values.get("subject"))
            actions.append(f"notify {details}")
    output = _NOTIFICATION.sub("", output)
    mailboxes = set()
    for action, effects in re.findall(r"^ \* (.*)\n((?: +\+ .*\n)*)", output, re.MULTILINE):
        kind, _, argument = action.partition(": ")
        if kind == "store message in folder":
            flags = " ".join(re.findall("add IMAP flags: (.*)", effects)).split()
            # An implicit keep is printed even if the message is already stored in the INBOX.
            if argument not in mailboxes:
                options = ["create"] if "create mailbox" in effects else []
                actions.append(describe_store(argument, flags, *options))
            mailboxes.add(argument)
        elif kind == "redirect message to":
            actions.append(f"redirect {argument.strip('<>')}")
        elif kind == "reject message with reason":
            actions.append(f"reject {argument}")
        elif kind.startswith("track duplicate"):
            actions += [] if "track duplicate" in actions else ["track duplicate"]
        elif kind != "discard":
            raise ValueError(f"sieve-test printed an unknown action: {action}")
    return actions
