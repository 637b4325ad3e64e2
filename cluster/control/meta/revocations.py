"""The meta group's commands that revoke certificates and undo revocations.

Two rules keep an operator in control of the cluster. They are checked here, in the order of the
log, because two operators may act at the same moment:

- A caller cannot revoke its own certificate, so one working operator certificate always remains.
- A caller whose certificate is revoked can change nothing. Otherwise two operators could revoke
  each other, and the holder of a leaked key could undo its revocation before the map has spread.

Counting the remaining operators instead would be a guess, because the cluster does not know which
keys still exist.
"""

from __future__ import annotations

import re
from collections.abc import Iterable

from mailraft.cluster.control.meta.nodes import edit_head
from mailraft.internal.v1 import meta_pb2
from mailraft.node.mailstore import rules
from mailraft.node.mailstore.errors import MailstoreError, bad_field_error, limit_reached_error
from mailraft.node.mailstore.transaction import Transaction
from mailraft.v1 import error_pb2
from mailraft.v1.cluster_pb2 import Revocation
from mailraft.wire.server import revocation
from mailraft.wire.server.revocation import CertificateId

REVOCATIONS_MAX = 1_000  # Every client receives the list as a part of the cluster map.
NAME_MAX_CHARS = 64  # RFC 5280 has this limit for a common name.
AUTHORITIES_MAX = 8
_TIME_MAX_MS = 253_402_300_799_000  # The end of the year 9999 is the latest time in a certificate.
_SERIAL = re.compile(r"0|[1-9a-f][0-9a-f]{0,63}")
_KEY_ID = re.compile(r"[0-9a-f]{2,128}")


def revoke(transaction: Transaction, command: meta_pb2.MetaCommand, _: int) -> meta_pb2.MetaReply:
    """Add the revocations that are new, and drop those whose certificates expired long ago."""
    request = command.revoke_certificates
    head = edit_head(transaction)
    caller = _check_caller(head, request)
    for each in request.revocations:
        _check_form(each, command.time_ms)
        if caller is not None and revocation.applies_to(each, caller):
            raise MailstoreError(
                error_pb2.ERROR_REASON_CERTIFICATE_IN_USE,
                f"this call uses the certificate {caller.name}, so revoking it could lock out the "
                "last operator: renew it first, or use another operator's certificate",
            )
    kept = list(head.revocations)
    # The time of a request ID is the operator's confirmation that the leader's clock is right.
    if command.request_id:
        kept = [each for each in kept if not revocation.is_obsolete(each, command.time_ms)]
    added = [
        _stamp(each, command.time_ms, caller)
        for each in revocation.list_missing(request.revocations, kept)
    ]
    if added and len(kept) + len(added) > REVOCATIONS_MAX:
        raise limit_reached_error("revocations", REVOCATIONS_MAX)
    _replace(head, [*kept, *added])
    return meta_pb2.MetaReply(done=meta_pb2.MetaDone())


def unrevoke(transaction: Transaction, command: meta_pb2.MetaCommand, _: int) -> meta_pb2.MetaReply:
    """Remove revocations. One that is not in the list is ignored."""
    request = command.unrevoke_certificates
    head = edit_head(transaction)
    _check_caller(head, request)
    _replace(head, revocation.list_missing(head.revocations, request.revocations))
    return meta_pb2.MetaReply(done=meta_pb2.MetaDone())


def _check_caller(
    head: meta_pb2.MetaHeadRecord, request: meta_pb2.ChangeRevocations
) -> CertificateId | None:
    """Return the caller's certificate, or None without TLS. Rejects one that is revoked."""
    if not request.caller_name:
        return None
    caller = CertificateId(
        request.caller_name,
        request.caller_serial,
        request.caller_not_before_ms,
        request.caller_authority_key_id,
    )
    if any(revocation.applies_to(each, caller) for each in head.revocations):
        raise MailstoreError(
            error_pb2.ERROR_REASON_CERTIFICATE_REVOKED, revocation.describe_refusal(caller)
        )
    return caller


def _check_form(entry: Revocation, time_ms: int) -> None:
    if not entry.serial and not entry.issued_before_ms:
        raise bad_field_error("revocations: each needs a serial, or a name and issued_before_ms")
    if entry.serial and not _SERIAL.fullmatch(entry.serial):
        raise bad_field_error(
            "revocations.serial: must be 1 to 64 lowercase hexadecimal digits without leading zeros"
        )
    if len(entry.name) > NAME_MAX_CHARS or (entry.issued_before_ms and not entry.name):
        raise bad_field_error(f"revocations.name: must have 1 to {NAME_MAX_CHARS} characters")
    # A time in the future would also refuse the renewals that are issued until then.
    if not 0 <= entry.issued_before_ms <= time_ms + rules.REQUEST_ID_FUTURE_MS:
        raise bad_field_error("revocations.issued_before_ms: must be in the past")
    if not all(0 <= each <= _TIME_MAX_MS for each in (entry.expire_time_ms, entry.revoke_time_ms)):
        raise bad_field_error("revocations: a time is out of range")
    key_ids = entry.authority_key_ids
    if len(key_ids) > AUTHORITIES_MAX or not all(map(_KEY_ID.fullmatch, key_ids)):
        raise bad_field_error(
            f"revocations.authority_key_ids: must be at most {AUTHORITIES_MAX} lowercase "
            "hexadecimal strings"
        )
    if len(entry.revoked_by) > NAME_MAX_CHARS:
        raise bad_field_error(
            f"revocations.revoked_by: must have at most {NAME_MAX_CHARS} characters"
        )


def _stamp(entry: Revocation, time_ms: int, caller: CertificateId | None) -> Revocation:
    """Return a revocation with its time and author. One that is restored has them already."""
    stamped = Revocation()
    stamped.CopyFrom(entry)
    stamped.DiscardUnknownFields()
    if not entry.revoke_time_ms:
        stamped.revoke_time_ms = time_ms
        stamped.revoked_by = "" if caller is None else caller.name[:NAME_MAX_CHARS]
    return stamped


def _replace(head: meta_pb2.MetaHeadRecord, entries: Iterable[Revocation]) -> None:
    changed = meta_pb2.MetaHeadRecord(revocations=entries)
    if changed.revocations != head.revocations:
        head.ClearField("revocations")
        head.revocations.extend(changed.revocations)
        head.epoch += 1  # A new epoch distributes the list to all servers.
