"""Checks that somebody gets the mail for postmaster and the other role addresses of this host."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Final

from mailraft.cluster.doctor.findings import Finding
from mailraft.cluster.doctor.host import DiagnosedHost
from mailraft.cluster.doctor.postfix import find_gateway, uses_postfix
from mailraft.cluster.doctor.postfix_instance import Postfix, split_list
from mailraft.cluster.doctor.programs import ProgramError
from mailraft.wire.addresses import ascii_domain

_ALIAS_DEPTH_MAX: Final = 5
_ROOT_FORWARD_FILE: Final = Path("~root/.forward").expanduser()


def check_postmaster(host: DiagnosedHost) -> Iterator[Finding]:
    gateway = find_gateway(host)
    if gateway is None or not gateway.domains or not uses_postfix(host):
        yield Finding.skipped("postmaster", "no Postfix on this host delivers configured domains")
        return
    postfix = Postfix(host.postfix_directory)
    # This address gets the mail for the role addresses of all domains that lack their own.
    postmaster = f"postmaster@{ascii_domain(gateway.domains[0])}"
    try:
        yield _check_domain(postfix, postmaster)
        if postfix.lists_domain("mydestination", postfix.parameters["myhostname"].lower()):
            for name in ("postmaster", "root"):
                yield _check_local_name(postfix, name, postmaster)
    except ProgramError as error:
        message = f"a lookup with postmap failed: {error}"
        yield Finding.warning("postmaster", message, "correct the earlier failures first")


def _check_domain(postfix: Postfix, address: str) -> Finding:
    for parameter in ("virtual_alias_maps", "virtual_mailbox_maps"):
        if targets := _look_up(postfix, parameter, address):
            return Finding.ok(address, f"the mail goes to {targets}")
    return Finding.warning(
        address,
        "nobody gets the mail for postmaster, abuse and root",
        f"run `mailraft alias set {address} ACCOUNT` on the workstation",
    )


def _check_local_name(postfix: Postfix, name: str, postmaster: str) -> Finding:
    address = f"{name}@{postfix.parameters['myhostname']}"
    if targets := _look_up(postfix, "virtual_alias_maps", address):
        return Finding.ok(address, f"the mail goes to {targets}")
    names = {name}
    for _ in range(_ALIAS_DEPTH_MAX):
        names = {
            target
            for each in names
            for target in split_list(_look_up(postfix, "alias_maps", each) or each)
        }
        # An address or a command leads out of the mailboxes of the local users.
        if others := sorted(each for each in names if "@" in each or "|" in each):
            return Finding.ok(address, f"the mail goes to {', '.join(others)}")
    if "root" in names and _has_forward_file():
        return Finding.ok(address, f"{_ROOT_FORWARD_FILE} forwards the mail")
    user = min(names, default=name)
    return Finding.warning(
        address,
        f"the mail stays on this host, in the mailbox of the local user {user}",
        f"add the line `{user}: {postmaster}` to /etc/aliases, and run `newaliases`",
    )


def _look_up(postfix: Postfix, parameter: str, key: str) -> str:
    """Return the value from the first table of a parameter that has the key, or ""."""
    values = (postfix.look_up(table, key) for table in postfix.list_values(parameter))
    return next(filter(None, values), "")


def _has_forward_file() -> bool:
    try:
        return bool(_ROOT_FORWARD_FILE.read_bytes().strip())
    except OSError:
        return False
