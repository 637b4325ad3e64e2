"""Removes identifying data from log and audit lines, for debug bundles.

Logs already contain no message content, and show accounts as keyed hashes unless `log_addresses` is
set. Bundles are shared with outsiders, so this module goes further. It replaces account names,
URLs, and email, host and IP addresses with pseudonyms that are consistent within one bundle, and
reduces exceptions to their types and code locations.
"""

from __future__ import annotations

import json
import re
import secrets
from collections.abc import Iterable, Iterator
from typing import Any

from mailraft.wire.server.call_stats import pseudonymize
from mailraft.wire.submissions import FULL_LIST_ALARM, LIMIT_ALARM

_URL = re.compile(r"\b(s3|https?)://[^\s\"'<>()]*[^\s\"'<>(),.:;]")
_MAIL_ADDRESS = re.compile(r"[^\s\"'<>()\[\],;:=/]+@[^\s\"'<>()\[\],;:=/]+")
_IPV4 = re.compile(r"(?<![\d.])(?:\d{1,3}\.){3}\d{1,3}(?![\d.])")
_IPV6 = re.compile(
    r"\[[0-9a-fA-F]*:[0-9a-fA-F:.]+(?:%\w+)?\]"
    r"|(?<![\w:])(?:[0-9a-fA-F]{1,4}:){3,}[0-9a-fA-F:]*\w"
    r"|(?<![\w:])(?:[0-9a-fA-F]{1,4}:)+:[0-9a-fA-F:]*"
)
# The exception fields that are kept, because they hold only numbers and names from the source code.
_SAFE_EXCEPTION_FIELDS = (
    "exc_type",
    "exc_notes",
    "filename",
    "lineno",
    "name",
    "is_cause",
    "syntax_error",
)
# The audit log fields that identify a caller and are replaced with pseudonyms.
_CALLER_FIELDS = ("caller", "peer")
_CALLER_LABEL = re.compile(r'(?<=\{caller=").*(?="\} )')
# A gateway's log has these fields, in which a name need not look like an email address.
_NAME_FIELDS = (
    "account",
    "actor",
    "master",
    "caller",
    "sender",
    "recipient",
    "message_id",
    "mailbox",
)
_KEYED_HASH = re.compile(r"[0-9a-f]{16}")
KEY_BYTES = 32


class Redactor:
    """Redacts text, JSON values and logs. `names` maps each host name to its replacement."""

    def __init__(self, names: dict[str, str], key: bytes = b"") -> None:
        self._names = {host: name for host, name in names.items() if host}
        self._key = key or secrets.token_bytes(KEY_BYTES)

    def redact_text(self, text: str) -> str:
        """Return the text with all URLs and host, email and IP addresses replaced by pseudonyms."""
        text = _URL.sub(lambda match: self._make_pseudonym(f"{match[1]}-url", match[0]), text)
        for host in sorted(self._names, key=len, reverse=True):
            text = text.replace(host, self._names[host])
        text = _MAIL_ADDRESS.sub(lambda match: self._make_pseudonym("address", match[0]), text)
        text = _IPV6.sub(lambda match: self._make_pseudonym("ip", match[0]), text)
        return _IPV4.sub(lambda match: self._make_pseudonym("ip", match[0]), text)

    def redact_metrics(self, page: str) -> str:
        """Replace the names of callers in a /metrics page."""
        return _CALLER_LABEL.sub(lambda match: self._make_pseudonym("name", match[0]), page)

    def redact_value(self, value: Any) -> Any:
        """Redact any JSON value recursively, and remove the messages of exceptions."""
        match value:
            case str():
                return self.redact_text(value)
            case list():
                return [self.redact_value(each) for each in value]
            case dict() if value.get("alarm") in (FULL_LIST_ALARM, LIMIT_ALARM):
                # The message lists accounts, whose names need not look like addresses.
                return value | {"message": "the names of the accounts are omitted"}
            case dict():
                return {
                    name: self._redact_exceptions(each)
                    if name == "exception"
                    else self.redact_value(each)
                    for name, each in value.items()
                }
            case _:
                return value

    def redact_log(self, lines: Iterable[str]) -> Iterator[str]:
        """Redact the lines of a log.

        Lines that are not JSON objects, such as the traceback of a crash, are omitted and only
        counted.
        """
        omitted = 0
        for line in lines:
            try:
                entry = json.loads(line)
            except ValueError:
                entry = None
            if isinstance(entry, dict):
                if entry.get("process") in ("gateway", "web"):
                    self._replace_names(entry)
                elif "refusals" in entry:
                    entry["caller"] = self._make_pseudonym("name", str(entry.get("caller")))
                yield json.dumps(self.redact_value(entry), ensure_ascii=False)
            else:
                omitted += bool(line.strip())
        if omitted:
            yield json.dumps({"left_out": omitted, "why": "lines that are not JSON objects"})

    def redact_audit_log(self, lines: Iterable[str]) -> Iterator[str]:
        """Redact the lines of an audit log, replacing callers and accounts, and omitting the
        rejection reasons and the changes of rights.
        """
        for line in self.redact_log(lines):
            entry = json.loads(self.redact_audited_names(line))
            entry.pop("reason", None)
            for name in _CALLER_FIELDS:
                if entry.get(name):
                    role, _, rest = str(entry[name]).partition("/")
                    entry[name] = f"{role}/{self._make_pseudonym('', rest)}" if rest else role
            yield json.dumps(entry)

    def redact_audited_names(self, line: str) -> str:
        """Replace the accounts in a line of an audit log, and omit its changes of rights."""
        try:
            entry = json.loads(line)
        except ValueError:
            entry = None
        if not isinstance(entry, dict):
            return json.dumps({"left_out": 1, "why": "lines that are not JSON objects"})
        entry.pop("changes", None)
        for name in ("account", "principal", "actor"):
            if entry.get(name):
                entry[name] = self._make_pseudonym("name", str(entry[name]))
        return json.dumps(entry)

    def _replace_names(self, entry: dict[str, Any]) -> None:
        for field in _NAME_FIELDS:
            if (name := str(entry.get(field, ""))) and not _KEYED_HASH.fullmatch(name):
                entry[field] = self._make_pseudonym("name", name.encode(errors="replace").decode())
        if "reply" in entry:  # The text after a colon may name an alias.
            entry["reply"] = str(entry["reply"]).partition(":")[0]

    def _redact_exceptions(self, entry: Any) -> Any:
        """Keep only the types and locations of exceptions, because their messages may quote user
        data.
        """
        if isinstance(entry, list):
            return [self._redact_exceptions(each) for each in entry]
        if not isinstance(entry, dict):
            return "left out"
        kept = {name: value for name, value in entry.items() if name in _SAFE_EXCEPTION_FIELDS}
        if "frames" in entry:
            kept["frames"] = self._redact_exceptions(entry["frames"])
        return kept

    def _make_pseudonym(self, prefix: str, name: str) -> str:
        return f"{prefix}-{pseudonymize(name, self._key)[:8]}".strip("-")
