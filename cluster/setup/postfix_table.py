"""Converts the table `[postfix]` of a description to the syntax of Postfix, and checks it."""

from __future__ import annotations

import re
from collections.abc import Mapping
from pathlib import Path

from mailraft.cluster import quantities
from mailraft.cluster.errors import SettingsError
from mailraft.cluster.setup.installer.postfix_check import find_postconf, stage_configuration

_SIZE_NAME = re.compile(r"\w+_(size_limit|length_limit|size|minfree|windowsize|mailbox_limit)")
_LIST_NAME = re.compile(r"\w+_(restrictions|maps|milters|checks|protocols)|mynetworks")
# Only the host can check these, because they name its addresses, users and directories.
_HOST_NAME = re.compile(r"\w+_(interfaces|directory)|mail_owner|setgid_group|default_privs")
_SERVICES = {
    "smtp/inet": "smtp inet n - y - - smtpd",
    "submission/inet": "submission inet n - y - - smtpd",
    "submissions/inet": "submissions inet n - y - - smtpd",
    "cleanup/unix": "cleanup unix n - y - 0 cleanup",
    "qmgr/unix": "qmgr unix n - n 300 1 qmgr",
    "rewrite/unix": "rewrite unix - - y - - trivial-rewrite",
    "bounce/unix": "bounce unix - - y - 0 bounce",
    "smtp/unix": "smtp unix - - y - - smtp",
    "lmtp/unix": "lmtp unix - - y - - lmtp",
}


def format_value(key: str, value: object) -> str:
    """Return a TOML value as Postfix expects it for a parameter. Raises ValueError."""
    service, _, name = key.rpartition("/")
    if isinstance(value, bool):
        return "yes" if value else "no"
    if isinstance(value, list) and all(type(each) in (str, int) for each in value):
        value = ", ".join(map(str, value))
    if type(value) not in (str, int):
        raise ValueError(
            'must not be a table; write a key for one service as "submission/inet/PARAMETER"'
            if isinstance(value, dict)
            else "must be text, a whole number, true, false or a list of text"
        )
    text = " ".join(str(value).split())
    if _SIZE_NAME.fullmatch(name) and "$" not in text:
        return str(quantities.parse_size(text))
    if service and _LIST_NAME.fullmatch(name) and "{" not in text:
        # `postconf -P` accepts no spaces, and a comma means the same in a list.
        text = re.sub(r"[ ,]+", ",", text)
    if service and " " in text:
        raise ValueError(
            "must not contain spaces in master.cf; define a parameter of your own with this "
            'value, and refer to it as "$NAME"'
        )
    return text


def check_values(table: Mapping[str, str], source: Path) -> list[str]:
    """Let this machine's Postfix parse the values, if it has one, and return notes about them.

    This reports most mistakes before a bundle is copied. The installer makes the complete check.
    Raises SettingsError.
    """
    if not table or find_postconf() is None:
        return []
    commands = {"-Me": [f"{key}={line}" for key, line in _SERVICES.items()]}
    for key, value in table.items():
        service, _, name = key.rpartition("/")
        if service in ("", *_SERVICES) and not _HOST_NAME.fullmatch(name):
            commands.setdefault("-Pe" if service else "-e", []).append(f"{key}={value}")
    with stage_configuration(None) as staged:
        if problems := staged.edit(commands) or staged.parse_parameters():
            raise SettingsError(
                f"Postfix rejects the table postfix in {source}: {'; '.join(problems)}",
                "see postconf(5) for the values of each parameter",
            )
        return [
            f"Postfix has no parameter {name}; the installer refuses it unless a host uses it"
            for name in staged.list_unused_parameters()
        ]
