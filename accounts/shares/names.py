"""The names of grantees, and of the accounts that represent groups.

A group is an account without an address or a login. It holds the pointers that its members have in
common. Each domain can also have such an account for the pointers of `anyone`.
"""

from __future__ import annotations

from typing import Final

from mailraft.v1 import account_pb2, common_pb2
from mailraft.v1.common_pb2 import Grantee
from mailraft.wire import name_search, reserved_attributes, share_pointers
from mailraft.wire.addresses import list_domain_spellings

GROUP_ACCOUNT_PREFIX: Final = name_search.GROUP_ACCOUNT_PREFIX
# IMAP marks a group as Dovecot does. Commands use a word, because a shell expands a dollar sign.
IMAP_GROUP_PREFIX, COMMAND_GROUP_PREFIX = "$", "group:"
TEAM_ATTRIBUTE: Final = name_search.TEAM_ATTRIBUTE
EXTERNAL_GROUP_ATTRIBUTE: Final = reserved_attributes.EXTERNAL_GROUP

# These are defined in `wire`, because nodes also write pointers.
ANYONE: Final = share_pointers.ANYONE
get_anyone_account = share_pointers.get_anyone_account
get_holder_id = share_pointers.get_holder_id
list_holder_ids = share_pointers.list_holder_ids

GranteeKey = tuple[int, str, str]


def is_group_account(account_id: str) -> bool:
    """Return whether an account represents a group or `anyone`, instead of holding mail."""
    return account_id.startswith(GROUP_ACCOUNT_PREFIX)


def is_anyone_account(account_id: str) -> bool:
    """Return whether an account holds the pointers of `anyone` for a domain."""
    return account_id.partition("@")[0] == GROUP_ACCOUNT_PREFIX + ANYONE


def list_anyone_accounts(account_id: str) -> list[str]:
    """Return the accounts in which a user looks for the pointers of `anyone`."""
    return list_domain_spellings(get_anyone_account(account_id))


def make_grantee(account_id: str, incarnation: str = "") -> Grantee:
    """Return the grantee for the account of a user or of a group."""
    is_group = is_group_account(account_id)
    return Grantee(
        kind=common_pb2.GRANTEE_KIND_GROUP if is_group else common_pb2.GRANTEE_KIND_ACCOUNT,
        name=account_id.removeprefix(GROUP_ACCOUNT_PREFIX),
        incarnation=incarnation,
    )


def to_grantee(account: account_pb2.Account) -> Grantee:
    """Return the grantee for the current incarnation of an account."""
    return make_grantee(account.account_id, account.incarnation)


def get_grantee_key(grantee: Grantee) -> GranteeKey:
    """Return a hashable value that identifies a grantee."""
    return grantee.kind, grantee.name, grantee.incarnation


def format_identifier(grantee: Grantee, group_prefix: str = COMMAND_GROUP_PREFIX) -> str:
    """Return the identifier (RFC 4314 section 2) under which a grantee is shown."""
    if grantee.kind == common_pb2.GRANTEE_KIND_ANYONE:
        return ANYONE
    return group_prefix * (grantee.kind == common_pb2.GRANTEE_KIND_GROUP) + grantee.name


def parse_identifier(identifier: str) -> Grantee:
    """Return the kind and the name that an identifier states, without looking the name up."""
    if identifier.lower() == ANYONE:
        return Grantee(kind=common_pb2.GRANTEE_KIND_ANYONE)
    for prefix in (IMAP_GROUP_PREFIX, COMMAND_GROUP_PREFIX):
        if identifier.startswith(prefix):
            return Grantee(kind=common_pb2.GRANTEE_KIND_GROUP, name=identifier.removeprefix(prefix))
    return Grantee(kind=common_pb2.GRANTEE_KIND_ACCOUNT, name=identifier)
