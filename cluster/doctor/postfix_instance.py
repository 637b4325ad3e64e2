"""Reads the configuration, the lookup tables and the queue of Postfix through its own commands."""

from __future__ import annotations

import json
import re
import shlex
import socket
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from mailraft.accounts.addresses.restore_gate import EMPTY_CLUSTER_TEXT
from mailraft.cluster.doctor.programs import ProgramError, run_program

_SUBMISSION_PORTS = (465, 587)


@dataclass(frozen=True, slots=True)
class SmtpService:
    """A TCP service in master.cf that runs smtpd(8) or postscreen(8)."""

    name: str
    address: str  # The HOST:PORT at which this host reaches the service.
    parameters: Mapping[str, str]  # These are main.cf's, with the overrides of the service.
    is_submission: bool


class Postfix:
    """The Postfix instance whose main.cf is in `directory`, or else the default instance.

    The constructor and the methods raise ProgramError if a command fails.
    """

    def __init__(self, directory: Path | None) -> None:
        self._options = ("-c", str(directory)) if directory is not None else ()
        self.parameters, self.warnings = self._read_parameters("-x")
        self._fields, _ = self._read_parameters("-F")
        self._overrides, _ = self._read_parameters("-Px")

    def format_command(self, program: str, *arguments: str) -> str:
        """Return a command for this instance as an operator would type it."""
        return f"`{shlex.join([program, *self._options, *arguments])}`"

    def advise_change(self, *arguments: str) -> str:
        """Return the advice to run postconf with these arguments, and to reload Postfix."""
        change = self.format_command("postconf", *arguments)
        return f"run {change} and {self.format_command('postfix', 'reload')}"

    def list_values(self, name: str) -> list[str]:
        return split_list(self.parameters.get(name, ""))

    def is_running(self) -> bool:
        return run_program("postfix", *self._options, "status").returncode == 0

    def is_chrooted(self, service: str) -> bool:
        return self._fields.get(f"{service}/chroot") == "y"

    def list_smtp_services(self) -> list[SmtpService]:
        services = []
        for field, command in self._fields.items():
            name = field.removesuffix("/inet/command")
            if name == field or command.split()[0] not in ("smtpd", "postscreen"):
                continue
            prefix = f"{name}/inet/"
            overrides = {
                key.removeprefix(prefix): value
                for key, value in self._overrides.items()
                if key.startswith(prefix)
            }
            host, _, service = name.rpartition(":")
            try:
                port = int(service) if service.isdigit() else socket.getservbyname(service, "tcp")
            except OSError:
                continue  # Postfix cannot start with this entry either, and logs why.
            is_submission = (
                port in _SUBMISSION_PORTS or overrides.get("smtpd_sasl_auth_enable") == "yes"
            )
            address = f"{host or self._choose_interface()}:{port}"
            services.append(SmtpService(name, address, self.parameters | overrides, is_submission))
        return services

    def look_up(self, table: str, key: str) -> str | None:
        """Return the value of a key in a lookup table, or None if the table does not have it."""
        result = run_program("postmap", *self._options, "-q", key, table.removeprefix("proxy:"))
        # The gateway of a new cluster works as it should if it defers every unknown key.
        if "fatal: " in result.stderr and EMPTY_CLUSTER_TEXT not in result.stderr:
            raise ProgramError(_join_messages(result.stderr))
        return result.stdout.strip() if result.returncode == 0 else None

    def lists_domain(self, parameter: str, domain: str) -> bool:
        """Return whether a domain list, such as virtual_mailbox_domains, matches a domain."""
        return any(self.matches_domain(each, domain) for each in self.list_values(parameter))

    def matches_domain(self, entry: str, domain: str) -> bool:
        """Return whether a name, a file or a lookup table in a domain list matches a domain."""
        if entry.startswith("/"):
            try:
                text = Path(entry).read_text("utf-8", errors="replace")
            except OSError as error:
                raise ProgramError(f"cannot read {entry}: {error.strerror}") from error
            return domain in split_list(re.sub(r"(?m)^\s*#.*", "", text).lower())
        return entry.lower() == domain or (":" in entry and bool(self.look_up(entry, domain)))

    def list_queue(self) -> list[dict[str, Any]]:
        """Return the queued messages in the JSON object format of postqueue(1)."""
        result = run_program("postqueue", *self._options, "-j")
        if result.returncode != 0:
            raise ProgramError(_join_messages(result.stderr))
        return [json.loads(line) for line in result.stdout.split("\n") if line]

    def delete_message(self, queue_id: str) -> None:
        result = run_program("postsuper", *self._options, "-d", queue_id)
        if result.returncode != 0:
            raise ProgramError(_join_messages(result.stderr))

    def _choose_interface(self) -> str:
        interfaces = self.list_values("inet_interfaces")
        if {"all", "loopback-only", "localhost", "127.0.0.1"} & set(interfaces) or not interfaces:
            return "[::1]" if self.parameters.get("inet_protocols") == "ipv6" else "127.0.0.1"
        host = interfaces[0].strip("[]")
        return f"[{host}]" if ":" in host else host

    def _read_parameters(self, option: str) -> tuple[dict[str, str], str]:
        result = run_program("postconf", *self._options, option)
        if result.returncode != 0:
            raise ProgramError(_join_messages(result.stderr))
        pairs = (line.partition("=") for line in result.stdout.splitlines())
        parameters = {name.strip(): value.strip() for name, _, value in pairs}
        return parameters, _join_messages(result.stderr)


def split_list(value: str) -> list[str]:
    """Split the value of a parameter at commas and spaces, except within braces."""
    return re.findall(r"(?:[^\s,{]|\{(?:[^{}]|\{[^{}]*\})*\})+", value)


def find_delay_reason(message: Mapping[str, Any]) -> str:
    """Return why a message of `Postfix.list_queue` was deferred, or "" if it was not."""
    reasons = (each.get("delay_reason", "") for each in message["recipients"])
    return next(filter(None, reasons), "")


def _join_messages(stderr: str) -> str:
    messages = (re.sub(r"^\S+ (warning|fatal): ", "", line) for line in stderr.splitlines())
    return "; ".join(dict.fromkeys(messages))
