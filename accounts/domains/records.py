"""The records of domains and of the address policy, and the documents in which they are stored."""

from __future__ import annotations

import json
import re
from dataclasses import KW_ONLY, asdict, dataclass, fields
from typing import Any, Final

from mailraft.accounts.addresses.delimiter import RecipientDelimiter
from mailraft.v1 import document_pb2
from mailraft.wire import documents, errors
from mailraft.wire.addresses import ascii_domain, is_valid_domain
from mailraft.wire.name_search import WEB_ACCOUNT

# Gateways and commands of 0.6.0 already hide this account. They would deliver mail to a new one.
ACCOUNT: Final = WEB_ACCOUNT
PREFIX: Final = documents.DOMAIN_INDEXES.prefix
NAMES_PREFIX: Final = documents.DOMAINS.prefix
POLICY_DOCUMENT: Final = f"{PREFIX}policy"
SETTINGS_DOCUMENT: Final = f"{PREFIX}gateway-settings"
# This empty document exists while `restore cluster` copies accounts. Earlier releases ignore it.
RESTORE_DOCUMENT: Final = documents.RESTORE_MARK.patterns[0]
_NUMBER_MAX: Final = 2**63 - 1
_HOST_AND_PORT: Final = re.compile(r"(?:[A-Za-z0-9.-]{1,253}|\[[0-9A-Fa-f:.]{2,45}\]):([0-9]{1,5})")
_PORT_MAX: Final = 65_535
# 0.7.0 would ignore the old server, and drop it when it changes the record. It cannot read a record
# that is nested under this key, so it defers the domain's mail and refuses changes instead.
_MIGRATION_KEY: Final = "migration"


class DamagedDomainRecordError(errors.UnavailableError):
    """A document does not hold a valid record. Mail is deferred until it has been replaced."""


@dataclass(frozen=True, slots=True)
class DomainRecord:
    """A hosted domain. Its names are converted to lower-case A-labels. Raises ValueError.

    A default quota of None leaves the choice to the cluster's default, and 0 means no quota. A
    limit of None means no limit. `etag` is empty until the record has been stored. `old_server` is
    the LMTP listener that receives the mail of the accounts that have not moved here yet.
    """

    name: str
    _: KW_ONLY
    suspended: bool = False
    alias_of: str = ""
    old_server: str = ""
    default_quota_bytes: int | None = None
    default_quota_messages: int | None = None
    max_accounts: int | None = None
    max_aliases: int | None = None
    max_quota_bytes: int | None = None  # This limits the quota of each account.
    max_total_bytes: int | None = None  # This limits the storage of all accounts together.
    etag: str = ""

    def __post_init__(self) -> None:
        object.__setattr__(self, "name", _normalize_domain(self.name))
        if self.alias_of:
            object.__setattr__(self, "alias_of", _normalize_domain(self.alias_of))
        if self.old_server:
            check_old_server(self.old_server)
        for name in _NUMBER_FIELDS:
            number = getattr(self, name)
            if number is not None and not 0 <= number <= _NUMBER_MAX:
                raise ValueError(f"{name} must be between 0 and {_NUMBER_MAX}")


_NUMBER_FIELDS: Final = tuple(each.name for each in fields(DomainRecord) if each.default is None)


@dataclass(frozen=True, slots=True, kw_only=True)
class AddressPolicy:
    """The rules for addresses on which all processes must agree. Raises ValueError."""

    recipient_delimiter: str = "+"
    share_across_domains: bool = False
    etag: str = ""

    def __post_init__(self) -> None:
        RecipientDelimiter(self.recipient_delimiter)


@dataclass(frozen=True, slots=True, kw_only=True)
class PublishedSettings:
    """The address settings of the gateways, for commands. None stands for an unset setting."""

    domains: tuple[str, ...] = ()
    recipient_delimiter: str | None = None
    share_across_domains: bool | None = None
    etag: str = ""

    def __post_init__(self) -> None:
        RecipientDelimiter(self.recipient_delimiter or "")
        object.__setattr__(self, "domains", tuple(map(ascii_domain, self.domains)))


def encode_record(record: DomainRecord | AddressPolicy | PublishedSettings) -> bytes:
    """Return the content of a record's document, which is a JSON object."""
    values = asdict(record)
    del values["etag"]
    if values.get("old_server") == "":  # The record then has the same bytes as in 0.7.0.
        del values["old_server"]
    present = {name: value for name, value in values.items() if value is not None}
    if "old_server" in present:
        present = {_MIGRATION_KEY: present}
    return json.dumps(present, separators=(",", ":")).encode()


def decode_record[Record: (DomainRecord, AddressPolicy, PublishedSettings)](
    kind: type[Record], document: document_pb2.Document
) -> Record:
    """Return the record in a document, without the fields that a later release has added."""
    try:
        stored: dict[str, Any] = json.loads(document.content)
        stored = stored.get(_MIGRATION_KEY, stored)
        stored["etag"] = document.etag
        known = {each.name: stored[each.name] for each in fields(kind) if each.name in stored}
        return kind(**known)
    except (AttributeError, TypeError, ValueError) as error:
        raise DamagedDomainRecordError(
            f"the document {document.name} of the account {ACCOUNT} is damaged: {error}"
        ) from None


def check_old_server(address: str) -> None:
    """Raise ValueError unless an address is HOST:PORT, which is safe in a Postfix table."""
    match = _HOST_AND_PORT.fullmatch(address)
    if match is None or not 0 < int(match[1]) <= _PORT_MAX:
        raise ValueError(f"{address!r} is not HOST:PORT, such as old.example.org:24")


def _normalize_domain(name: str) -> str:
    encoded = ascii_domain(name)
    if not is_valid_domain(encoded):
        raise ValueError(f"{name!r} is not a valid domain name")
    return encoded
