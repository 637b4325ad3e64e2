"""Where the pointers to shares are stored, on which nodes and clients must agree."""

from __future__ import annotations

from typing import Final
from urllib.parse import quote

from mailraft.v1 import common_pb2
from mailraft.v1.common_pb2 import Grantee
from mailraft.wire.addresses import display_name, list_domain_spellings
from mailraft.wire.documents import SHARE_POINTERS
from mailraft.wire.name_search import GROUP_ACCOUNT_PREFIX

ANYONE: Final = "anyone"
PREFIX: Final = SHARE_POINTERS.prefix
VIEW_PREFIX: Final = f"{PREFIX}views/"
# A user who has more owners or groups than these may not find all of them.
LISTED_OWNERS_MAX: Final = 1_000
GROUPS_MAX: Final = 100


def get_anyone_account(account_id: str) -> str:
    """Return the account that holds the pointers of `anyone` in the domain of an account."""
    _, at, domain = account_id.rpartition("@")
    # Stored pointers depend on this, so each spelling of an international domain has an account.
    return GROUP_ACCOUNT_PREFIX + ANYONE + (f"@{domain.encode().lower().decode()}" if at else "")


def get_holder_id(grantee: Grantee, owner_id: str = "") -> str:
    """Return the account that holds a grantee's pointers. For `anyone`, it depends on the owner."""
    if grantee.kind == common_pb2.GRANTEE_KIND_ANYONE:
        return get_anyone_account(owner_id)
    is_group = grantee.kind == common_pb2.GRANTEE_KIND_GROUP
    return GROUP_ACCOUNT_PREFIX * is_group + grantee.name


def list_holder_ids(grantee: Grantee, owner_id: str) -> list[str]:
    """Return all accounts that need a grantee's pointer to an owner."""
    holder_id = get_holder_id(grantee, owner_id)
    if grantee.kind != common_pb2.GRANTEE_KIND_ANYONE:
        return [holder_id]
    encoded = next(filter(str.isascii, list_domain_spellings(holder_id)), holder_id)
    # Other users look only under the A-labels and the U-labels, and not under `Ärzte.example`.
    return [holder_id] if holder_id in (encoded, display_name(encoded)) else [holder_id, encoded]


def locate_pointer(owner_id: str) -> str:
    """Return the name of the document that points to an owner."""
    return PREFIX + quote(owner_id, safe="@$:")


def locate_view(owner_id: str) -> str:
    """Return the name of the document that holds a user's view of an owner."""
    return VIEW_PREFIX + quote(owner_id, safe="@$:")
