"""Reads Dovecot's global ACL file, whose entries take precedence over those of a folder."""

from __future__ import annotations

import re
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Final

from mailraft.common.errors import SettingsError
from mailraft.migrate.acl_files import AclOrigin, ForeignAclEntry, IdentifierKind, parse_acl_file
from mailraft.migrate.folders import INBOX
from mailraft.migrate.sources.template import LocationTemplate

_LINE: Final = re.compile(r'(?:"((?:[^"\\]|\\.)*)"|([^\s"]\S*))\s+([^\s#].*)')
# The prefix of a shared namespace has %%u in Dovecot 2.3, and $user in Dovecot 2.4.
_OWNER_VARIABLE: Final = re.compile(r"\$(username|user|domain)")


class GlobalAcl:
    """A global ACL file. Its patterns match the name under which a grantee sees a folder."""

    def __init__(self, path: Path, shared_prefix: str) -> None:
        """Read the file. Raises SettingsError or OSError unless all of it is understood."""
        self._separator = shared_prefix[-1:]
        if self._separator.isalnum() or self._separator == "}":
            raise SettingsError(
                f"the prefix {shared_prefix} does not end with the hierarchy separator",
                "copy the prefix of Dovecot's shared namespace, such as Shared/%u/",
            )
        prefix = _OWNER_VARIABLE.sub(r"%{\1}", shared_prefix.replace("%%", "%"))
        self._prefix = LocationTemplate(prefix)
        self._rules: list[tuple[str, ForeignAclEntry]] = []
        text = path.read_text("utf-8-sig", errors="replace")
        for number, line in enumerate(map(str.strip, text.split("\n")), 1):
            if not line or line.startswith("#"):
                continue
            match = _LINE.fullmatch(line)
            entries = parse_acl_file([match[3]]) if match else ()
            if match is None or any(each.kind is IdentifierKind.INVALID for each in entries):
                raise SettingsError(f"line {number} of {path} is not PATTERN IDENTIFIER RIGHTS")
            pattern = match[2] or re.sub(r"\\(.)", r"\1", match[1])
            # Dovecot's only wildcards are * and ?.
            self._rules += [(pattern.replace("[", "[[]"), each) for each in entries]

    def find_entries(self, owner: str, path: tuple[str, ...]) -> list[ForeignAclEntry]:
        """Return the entries that apply to a folder of an owner."""
        prefix = self._prefix.expand(owner)
        own_name = self._separator.join(path)
        shared_names = [prefix + own_name]
        if path == (INBOX,):  # The setting mail_shared_explicit_inbox chooses between the two.
            shared_names.append(prefix[:-1])
        entries = []
        for pattern, entry in self._rules:
            names = [own_name] if entry.kind is IdentifierKind.OWNER else shared_names
            matches = [fnmatchcase(name, pattern) for name in names]
            if any(matches):
                origin = AclOrigin.GLOBAL if all(matches) else AclOrigin.UNCONFIRMED
                entries.append(entry._replace(origin=origin))
        return entries
