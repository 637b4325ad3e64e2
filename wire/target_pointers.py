"""The keys of target pointers, which lead from an address to the names that have it as a target.

Those names are aliases and forwarding accounts, and are called the holders of the target. A target
pointer is stored like a name pointer, with a key in place of the folded name. A node knows neither
the recipient delimiter nor the local domains, so it stores a key for each way to read a target, and
a gateway asks for those that its settings select. Stored pointers depend on this module, so its
results must not change.

These alternatives were rejected:

- A cache would hide a new alias.
- A list in the target's account would miss the aliases that are older than the account.
- Deleting a pointer with its target would race with a write that adds the target again.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Iterator, Sequence
from itertools import product
from typing import Final

from mailraft.wire import limits
from mailraft.wire.addresses import MailAddress, fold
from mailraft.wire.name_search import get_domain, is_hidden

# A longer alias is a distribution list, whose expansion would slow down each member's login.
TARGETS_MAX: Final = 20
# These are the punctuation characters of an unquoted local part, except for those that have
# another meaning in main.cf ($ { }) or in Postfix's address rewriting (% !).
DELIMITERS: Final = "+-_.=#&'*/?^`|~"
QUERY_DOMAINS_MAX: Final = 64
_ANY_DOMAIN: Final = "*"


def has_pointers(holder: str, targets: Sequence[str]) -> bool:
    """Return whether the targets of a name have pointers, because they may send from it."""
    is_address = bool(MailAddress.parse(holder).local_part) and not is_hidden(holder)
    return is_address and len(targets) <= TARGETS_MAX


def list_stored_keys(holder: str, targets: Sequence[str]) -> set[tuple[str, str]]:
    """Return the base name and the key of each pointer that the targets of a name need."""
    if not has_pointers(holder, targets):
        return set()
    found: set[tuple[str, str]] = set()
    for target in map(fold, targets):
        domain = get_domain(target)
        # A target without a domain is also looked up in the domain of its holder.
        domains = {domain, domain or get_domain(holder), _ANY_DOMAIN}
        for user, delimiter in _list_splits(MailAddress.parse(target).local_part):
            base_name = user.encode()[: limits.ACCOUNT_ID_MAX_BYTES].decode(errors="ignore")
            found.update((base_name, _make_key(base_name, delimiter, each)) for each in domains)
    return found


def list_queried_keys(base_name: str, delimiters: str, domains: Iterable[str]) -> list[str]:
    """Return the keys for a user and its extensions in some domains, or else in any domain."""
    readings = product({"", *delimiters}, set(domains) or {_ANY_DOMAIN})
    return [_make_key(base_name, delimiter, domain) for delimiter, domain in readings]


def is_key(folded: str) -> bool:
    """Return whether a stored pointer has the key of a target in place of a folded name."""
    return folded.startswith("T")


def _list_splits(local_part: str) -> Iterator[tuple[str, str]]:
    """Yield each user that a local part can name, with the delimiter that follows the user."""
    if local_part:
        yield local_part, ""
    for character in DELIMITERS:
        user, delimiter, _ = local_part.partition(character)
        if user and delimiter:
            yield user, delimiter


def _make_key(base_name: str, delimiter: str, domain: str) -> str:
    # A pointer outlives its target, so the digest keeps the address out of the stored row.
    digest = hashlib.sha256(f"{base_name}\n{delimiter}\n{domain}".encode()).hexdigest()
    return f"T{digest[:24]}"  # No folded name begins with a capital letter.
