"""The address parts (RFC 5228 section 2.7.4), including those of subaddress (RFC 5233)."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import Final

from mailraft.sieve.call import Call
from mailraft.sieve.definitions import Tag
from mailraft.sieve.message_header import Address
from mailraft.sieve.runtime import SieveRuntime

_GROUP: Final = "address part"
ADDRESS_PART_TAGS: Final = (
    Tag(":all", group=_GROUP),
    Tag(":localpart", group=_GROUP),
    Tag(":domain", group=_GROUP),
    Tag(":user", group=_GROUP, capability="subaddress"),
    Tag(":detail", group=_GROUP, capability="subaddress"),
)


def choose_address_part(call: Call) -> str:
    """Return the tag of the address part that a test compares."""
    # As in Pigeonhole, `:count` also counts the addresses that lack the chosen part.
    return ":all" if call.has(":count") else call.choice(_GROUP, ":all")


def extract_address_parts(
    runtime: SieveRuntime, part: str, addresses: Iterable[Address]
) -> list[str]:
    """Return one part of each address that has it. Every part of an empty address is empty."""
    extract = _EXTRACTORS[part]
    delimiters = runtime.context.settings.recipient_delimiter
    parts = [extract(address, delimiters) if address.text else "" for address in addresses]
    runtime.charge(len(parts))
    return [text for text in parts if text is not None]


def _split_local_part(address: Address, delimiters: str) -> tuple[str | None, str | None]:
    local_part = address.local_part
    if local_part is None:
        return None, None
    index = min((i for i in map(local_part.find, delimiters) if i >= 0), default=None)
    return (local_part, None) if index is None else (local_part[:index], local_part[index + 1 :])


_EXTRACTORS: Final[Mapping[str, Callable[[Address, str], str | None]]] = {
    ":all": lambda address, _: address.text,
    ":localpart": lambda address, _: address.local_part,
    ":domain": lambda address, _: address.domain,
    ":user": lambda address, delimiters: _split_local_part(address, delimiters)[0],
    ":detail": lambda address, delimiters: _split_local_part(address, delimiters)[1],
}
