"""Validates principals and grantees, and converts them to the IDs under which rights are stored."""

from __future__ import annotations

from mailraft.node.common.interfaces import View
from mailraft.node.mailstore.accounts.account_change import account_key_prefix
from mailraft.node.mailstore.rights.grants import compute_grantee_id, scan_grantees
from mailraft.node.services import validate
from mailraft.v1 import common_pb2 as pb
from mailraft.wire import limits, tokens
from mailraft.wire.addresses import have_same_domain


def list_grantee_ids(principal: pb.Principal, owner_id: str) -> list[bytes]:
    """Return the grantees whose rights a principal has in an account, with its own account first.

    Raises BAD_FIELD for an invalid principal, which must never count as an absent one.
    """
    validate.check_size(principal.account_id, "principal.account_id", limits.ACCOUNT_ID_MAX_BYTES)
    _check_incarnation(principal.incarnation, "principal.incarnation")
    if len(principal.groups) > limits.GROUPS_PER_PRINCIPAL_MAX:
        raise validate.bad_field_error(
            "principal.groups", f"must contain at most {limits.GROUPS_PER_PRINCIPAL_MAX} groups"
        )
    ids = [compute_grantee_id(pb.GRANTEE_KIND_ACCOUNT, principal.account_id, principal.incarnation)]
    for group in principal.groups:
        if group.kind != pb.GRANTEE_KIND_GROUP:
            raise validate.bad_field_error("principal.groups", "each must have the kind GROUP")
        check_grantee(group, "principal.groups")
        ids.append(compute_grantee_id(group.kind, group.name, group.incarnation))
    if have_same_domain(principal.account_id, owner_id):
        ids.append(compute_grantee_id(pb.GRANTEE_KIND_ANYONE))
    return list(dict.fromkeys(ids))


def list_writer_ids(options: pb.WriteOptions, owner_id: str) -> list[bytes]:
    """Return the grantees to whose rights a write is limited, or none if it has no principal."""
    return list_grantee_ids(options.principal, owner_id) if options.HasField("principal") else []


def check_group_incarnations(principal: pb.Principal, view: View, owner_id: str) -> None:
    """Raise BAD_FIELD if a group has rights in an account only under an omitted incarnation.

    The name alone cannot match, because a new group would inherit the rights of a deleted one.
    """
    prefix = account_key_prefix(owner_id)
    complete = {each.name for each in principal.groups if each.incarnation}
    for name in sorted({each.name for each in principal.groups} - complete):
        records = scan_grantees(view, prefix, compute_grantee_id(pb.GRANTEE_KIND_GROUP, name))
        incarnations = {record.incarnation for _, record in records}
        if incarnations and "" not in incarnations:
            raise validate.bad_field_error(
                "principal.groups",
                f"the group {name!r} needs its incarnation; pass the principal that LogIn or "
                "ResolveUser returns",
            )


def check_grantee(grantee: pb.Grantee, field: str) -> None:
    """Raise BAD_FIELD unless a grantee is well formed. Its incarnation may be empty."""
    if grantee.kind == pb.GRANTEE_KIND_ANYONE:
        if grantee.name or grantee.incarnation:
            raise validate.bad_field_error(field, "ANYONE has neither a name nor an incarnation")
        return
    if grantee.kind not in (pb.GRANTEE_KIND_ACCOUNT, pb.GRANTEE_KIND_GROUP):
        raise validate.bad_field_error(f"{field}.kind", "must be ACCOUNT, GROUP or ANYONE")
    validate.check_size(grantee.name, f"{field}.name", limits.ACCOUNT_ID_MAX_BYTES)
    if grantee.incarnation:
        _check_incarnation(grantee.incarnation, f"{field}.incarnation")


def _check_incarnation(value: str, field: str) -> None:
    try:  # Incarnations are compared as text, so only one spelling is valid.
        is_valid = tokens.encode_incarnation(*tokens.decode_incarnation(value)) == value
    except ValueError:
        is_valid = False
    if not is_valid:
        raise validate.bad_field_error(field, "is not a valid account incarnation")
