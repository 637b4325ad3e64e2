"""Parses Dovecot's passwd-file and docker-mailserver's postfix-accounts.cf.

The formats are `user:password:uid:gid:gecos:home:shell:extra fields` and
`user|password|userdb attributes`. The lines of shadow(5), which cPanel also keeps for mail users,
resemble the first. No error message repeats text that could be a password.
"""

from __future__ import annotations

import codecs
import ipaddress
import re
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from enum import Enum
from typing import Final

from mailraft.accounts.logins.csv_passwords import is_placeholder
from mailraft.accounts.logins.passwords import is_of_default_scheme
from mailraft.accounts.personal_names import parse_personal_name
from mailraft.common.sizes import find_ambiguity, parse_size
from mailraft.wire import limits

_GECOS_INDEX: Final = 4
_EXTRA_FIELDS_INDEX: Final = 7
# chfn(1) appends an office and two telephone numbers to the name. A name alone has fewer commas.
GECOS_SEPARATORS_MIN: Final = 3
_USER = re.compile(r"[^\s{}$|]+")
_SYSTEM_ID = re.compile(r"\d*|v?mail")
_SHADOW_LINE = re.compile(r"[^:]*:[^:]*(?::(?:-1|[0-9]{0,10})){7}")
_DAY_S: Final = 86_400
_NO_PASSWORD = re.compile(r"(?i)(\{[\w-]*CRYPT\})?([!*]|$)")
_PLAINTEXT_WITH_BLANK = re.compile(r"(?i)\{(PLAIN|CLEAR|CLEARTEXT)\}.*\s")
_QUOTA_RULE = re.compile(r"quota\d*_rule\d*")
_QUOTA_LIMIT = re.compile(r"(?i)(storage|bytes|messages)=([0-9]{1,19})(?:([kmgt])(?:i?b)?|(b))?")
# Dovecot 2.4 has these settings instead of rules, optionally below the name of a quota root.
_QUOTA_SETTING = re.compile(
    r"(?:quota_|quota/([^/]+)/(?:quota_)?)(storage_size|message_count)(?::default)?"
)
_DETACHED_PART = re.compile(r"(?i)quota\S*\d\s+(?:[kmgt]?i?b(?:ytes?)?|[kmgt]i?|\d\S*)(?![^\s:])")
_FIELD_NAME = re.compile(r"\+?[A-Za-z][\w/:.+-]{0,80}")
_LOCKS: Final = frozenset({"nologin", "fail"})
_NETWORK_FIELDS: Final = frozenset({"allow_nets", "allow_real_nets"})
# These fields restrict or redirect a login. Ignoring one could admit somebody whom Dovecot rejects.
_UNSUPPORTED: Final = frozenset(
    {"nopassword", "noauthenticate", "delay_until", "proxy", "proxy_maybe", "host"}
    | {"user", "username", "domain", "login_user", "password", "password_noscheme"}
    | {"check_client_fp", "check_client_cert_fp", "check_client_pubkey_fp"}
)
_ALL_NETWORKS: Final = frozenset(map(ipaddress.ip_network, ("0.0.0.0/0", "::/0")))


class RecipientKind(Enum):
    """What an entry describes. The value names it in a sentence."""

    PERSON = "a person"
    SHARED = "a shared mailbox"
    RESOURCE = "a room or equipment"  # private-word: fixed
    GROUP = "a group or an alias"
    GUEST = "a guest"
    CONTACT = "an outside contact"
    SYSTEM = "a system mailbox or a public folder"
    DELETED = "a deleted user"


@dataclass(slots=True)
class PasswdEntry:
    """One parsed line of a passwd-file that is neither blank nor a comment, or a row of CSV."""

    line: int
    # The user is empty if the line has no valid name, because the text could be a password.
    user: str = ""
    password: str = field(default="", repr=False)
    # Why the user cannot log in, if Dovecot rejects all logins of this user.
    locked: str = ""
    # Whether an administrator has locked the user, who does not merely lack a password. `password`
    # is then the one that would work without the lock, or empty.
    disabled: bool = False
    # A limit is None if the line has no rule for it, and 0 if the rule sets no limit.
    max_bytes: int | None = None
    max_messages: int | None = None
    personal_name: str = ""
    # Why the line cannot be imported.
    error: str = ""
    # What the line contains that the import does not apply.
    notices: list[str] = field(default_factory=list)
    # The row of a CSV file may lack a password without being locked, and replaces a personal name.
    is_csv: bool = False
    is_plaintext: bool = False  # Otherwise `password` has one of Dovecot's schemes.
    has_unusable_password: bool = False  # The row has a value that must not become a password.
    kind: RecipientKind = RecipientKind.PERSON
    # Microsoft 365 lists resources and shared mailboxes as users without a license.
    is_unlicensed: bool = False
    secondary_addresses: list[str] = field(default_factory=list)


def parse(content: bytes, default_scheme: str = "") -> Iterator[PasswdEntry]:
    """Yield the entries of a file in order, including invalid and duplicate ones.

    `default_scheme` replaces CRYPT as the scheme of the passwords that name none.
    """
    if content.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):
        with suppress(UnicodeDecodeError):  # Otherwise, each line is rejected.
            content = content.decode("utf-16").encode()
    for number, raw in enumerate(content.removeprefix(codecs.BOM_UTF8).splitlines(), 1):
        if not raw.strip() or raw.lstrip().startswith(b"#"):
            continue
        entry = PasswdEntry(number)
        try:
            # Dovecot reads bytes, so comments and unused fields may be in any encoding.
            _parse_line(raw.decode("utf-8", "surrogateescape"), entry)
            if default_scheme:
                _apply_default_scheme(default_scheme, entry)
        except ValueError as error:
            entry.error = str(error)
        yield entry


def _apply_default_scheme(scheme: str, entry: PasswdEntry) -> None:
    has_scheme = entry.password.startswith(("{", "$"))
    if not entry.password or (has_scheme and not is_of_default_scheme(entry.password, scheme)):
        return
    # The "x" of /etc/passwd must not become a plaintext password.
    if is_placeholder(entry.password):
        raise ValueError(
            "the password seems to be a placeholder; if it is none, write {PLAIN} before it"
        )
    entry.password = f"{{{scheme}}}{entry.password}"


def _parse_line(line: str, entry: PasswdEntry) -> None:
    is_expired = False
    if "|" in line.partition(":")[0]:
        user, password, extra, *_ = (*line.split("|", 2), "")
    elif _SHADOW_LINE.fullmatch(line):
        user, password, *aging = line.split(":")
        extra = ""
        is_expired = _check_expiry(aging, entry)
    elif ":" in line:
        fields = line.split(":", _EXTRA_FIELDS_INDEX)
        user, password, extra = fields[0], fields[1], "".join(fields[_EXTRA_FIELDS_INDEX:])
        misplaced = ":".join(fields[2:_EXTRA_FIELDS_INDEX])
        if re.search(r"(?:^|[: ])(?:userdb_|quota\w*=|allow_nets=|nologin\b)", misplaced):
            entry.notices.append(
                "an extra field before the seventh colon is ignored, as in Dovecot"
            )
        # Other text in place of the ids may be the rest of a password that contains a colon.
        elif len(fields) > _GECOS_INDEX and all(map(_SYSTEM_ID.fullmatch, fields[2:_GECOS_INDEX])):
            _apply_gecos(fields[_GECOS_INDEX], entry)
    else:
        raise ValueError("the line is neither USER:PASSWORD nor USER|PASSWORD")
    if not _USER.fullmatch(user) or not user.isprintable():
        raise ValueError("the user name is empty, is not UTF-8, or contains a blank or one of {}$")
    if len(user.encode()) > limits.ACCOUNT_ID_MAX_BYTES:
        raise ValueError(f"the user name is longer than {limits.ACCOUNT_ID_MAX_BYTES} bytes")
    entry.user = user
    if re.search("[\udc80-\udcff]", password):
        raise ValueError("the password field is not valid UTF-8")
    entry.password = password
    if _PLAINTEXT_WITH_BLANK.fullmatch(password):
        entry.notices.append("the password ends with a blank, which the user must type too")
    pairs = [each.partition("=")[::2] for each in extra.split()]
    options = dict(pairs)
    _apply_login_rules(pairs, entry)
    if is_expired:
        entry.disabled = True
        entry.locked = "the account has expired"
    if _DETACHED_PART.search(extra):
        raise ValueError("a blank ends an extra field, so write the quota without one, as in 5G")
    _apply_quota_rules(options, entry)
    _apply_quota_settings(options, entry)
    _report_unused_fields(options, entry)


def _check_expiry(aging: Sequence[str], entry: PasswdEntry) -> bool:
    """Return whether the account of a shadow(5) line has expired, and report a later expiry."""
    changed_day, _, max_days, _, inactive_days, expiry_day, _ = (int(each or -1) for each in aging)
    today = time.time() // _DAY_S
    if 0 <= expiry_day <= today:
        return True
    if expiry_day > today:
        entry.notices.append("the expiry date is ignored, so disable the account on that day")
    # An old password can still be changed until the period of inactivity has passed too.
    can_become_inactive = changed_day > 0 and max_days >= 0 and inactive_days >= 0
    return can_become_inactive and changed_day + max_days + inactive_days < today


def _apply_gecos(gecos: str, entry: PasswdEntry) -> None:
    if gecos.count(",") >= GECOS_SEPARATORS_MIN:
        gecos = gecos.partition(",")[0]
    try:
        entry.personal_name = parse_personal_name(gecos)
    except ValueError:
        entry.notices.append("the GECOS field is ignored, because it is no short line of UTF-8")


def _report_unused_fields(options: Mapping[str, str], entry: PasswdEntry) -> None:
    unused = []
    for key, value in options.items():
        name = key.removeprefix("userdb_")
        is_quota = _QUOTA_RULE.fullmatch(name) or _QUOTA_SETTING.fullmatch(name)
        if name == "acl_groups":
            entry.notices.append(f"{key} is ignored; add the user with `mailraft group add`")
        elif not is_quota and key.partition(":")[0] not in _LOCKS | _NETWORK_FIELDS:
            # A bare word may be the rest of a password that contains the separator.
            is_name = _FIELD_NAME.fullmatch(key) and (value or name != key)
            unused.append(key if is_name else "a word that is not NAME=VALUE")
    if unused:
        entry.notices.append(f"ignored extra fields: {', '.join(dict.fromkeys(unused))}")


def _apply_login_rules(pairs: Sequence[tuple[str, str]], entry: PasswdEntry) -> None:
    # A key can be conditional, as in `nologin:protected` or `nologin:protocol=imap`.
    fields = [(key.partition(":")[0], value) for key, value in pairs]
    keys = {key for key, _ in fields}
    # Dovecot checks only whether these two fields are present, so `nologin=n` also locks the user.
    locks = sorted(keys & _LOCKS)
    unsupported = sorted(keys & _UNSUPPORTED)
    restrictions = [
        key for key, value in fields if key in _NETWORK_FIELDS and not allows_all_networks(value)
    ]
    if unsupported and not locks:
        raise ValueError(f"the extra field {unsupported[0]} is not supported")
    if not locks and not _NO_PASSWORD.match(entry.password):
        if restrictions:
            raise ValueError(
                f"{restrictions[0]} is not supported: logins cannot be limited to networks"
            )
        return
    entry.locked = f"the line has {locks[0]}" if locks else "the password field is empty or locked"
    # `passwd -l` locks a user by putting "!" before the hash.
    unlocked = re.sub(r"(?i)^(\{[\w-]*CRYPT\})?!+", r"\1", entry.password)
    has_password = not _NO_PASSWORD.match(unlocked)
    entry.disabled = bool(locks) or has_password
    # Enabling the account later must not admit somebody whom the other fields would reject.
    entry.password = unlocked if has_password and not unsupported and not restrictions else ""


def allows_all_networks(value: str) -> bool:
    """Return whether a value of Dovecot's allow_nets restricts no login."""
    try:
        listed = {ipaddress.ip_network(each) for each in value.split(",") if each != "local"}
    except ValueError:
        return False
    return listed >= _ALL_NETWORKS


def _apply_quota_rules(options: Mapping[str, str], entry: PasswdEntry) -> None:
    for key, value in options.items():
        name = key.removeprefix("userdb_")
        if re.fullmatch(r"quota\d*", name) and re.search("(storage|bytes|messages)=", value):
            raise ValueError("limits in the extra field `quota` are not supported: use quota_rule")
        if not _QUOTA_RULE.fullmatch(name):
            continue
        mailbox, _, rules = value.partition(":")
        if not name.startswith("quota_"):
            raise ValueError("a quota rule for a second quota root is not supported")
        if mailbox != "*":
            raise ValueError("a quota rule for a single mailbox is not supported")
        for rule in rules.split(":"):
            _apply_quota_limit(rule, entry)


def _apply_quota_limit(rule: str, entry: PasswdEntry) -> None:
    match = _QUOTA_LIMIT.fullmatch(rule)
    if match is None:
        raise ValueError("a quota rule must be storage=SIZE, bytes=SIZE or messages=COUNT")
    kind = match[1].lower()
    unit = (match[3] or match[4] or ("k" if kind == "storage" else "b")).lower()
    amount = int(match[2]) << 10 * "bkmgt".index(unit)
    if amount >= 2**63:
        raise ValueError("the limit of a quota rule is too large")
    if kind == "messages":
        entry.max_messages = amount
    else:
        entry.max_bytes = amount


def _apply_quota_settings(options: Mapping[str, str], entry: PasswdEntry) -> None:
    """Apply the limits of Dovecot 2.4, which take precedence over the rules that it ignores."""
    roots = set()
    for key, value in options.items():
        if (match := _QUOTA_SETTING.fullmatch(key.removeprefix("userdb_"))) is None:
            continue
        roots.add(match[1])
        if len(roots) > 1:
            raise ValueError("a limit for a second quota root is not supported")
        amount = _parse_quota_setting(match[2], value)
        if match[2] == "storage_size":
            previous = entry.max_bytes
            entry.max_bytes = amount
        else:
            previous = entry.max_messages
            entry.max_messages = amount
        if previous not in (None, amount):
            entry.notices.append(f"quota_{match[2]} is used instead of the different quota_rule")


def _parse_quota_setting(name: str, value: str) -> int:
    if value.lower() == "unlimited":
        return 0
    if name == "message_count" and not value.isdecimal():
        raise ValueError("quota_message_count must be a number or unlimited")
    try:
        amount = parse_size(value)
    except ValueError as error:
        raise ValueError(f"quota_{name}: {error}") from None
    if ambiguity := find_ambiguity(value):
        raise ValueError(f"quota_{name}: {ambiguity}")
    if amount >= 2**63:
        raise ValueError(f"quota_{name} is too large")
    return amount
