"""The SetPassword, RecordLogin and SetAlias commands.

An alias is stored in the shard that would hold an account with the same id, so a name can never be
both an account and an alias. The targets of an alias are not validated here: a target may be an
account in another shard, or may not exist.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import islice

from mailraft.internal.v1 import command_pb2, record_pb2
from mailraft.node.engine import keys
from mailraft.node.mailstore import rules
from mailraft.node.mailstore.accounts import name_pointers
from mailraft.node.mailstore.accounts.account_change import (
    AccountChange,
    account_key_prefix,
    account_not_found_error,
    open_account,
)
from mailraft.node.mailstore.errors import MailstoreError, bad_field_error, limit_reached_error
from mailraft.node.mailstore.transaction import CommandContext
from mailraft.v1 import error_pb2
from mailraft.wire.alias_etags import compute_alias_etag
from mailraft.wire.slots import compute_slot


def set_password(context: CommandContext, command: command_pb2.SetPassword) -> command_pb2.Reply:
    """Set, rehash or delete a password of an account.

    The account's MODSEQ changes only if `track_revocation` is set and a password stops working.
    """
    account, txn = open_account(context, command), context.txn
    name = command.name.encode()
    if len(name) > rules.PASSWORD_NAME_MAX_BYTES:
        raise bad_field_error(f"name: must be at most {rules.PASSWORD_NAME_MAX_BYTES} bytes long")
    if len(command.hash.encode()) > rules.PASSWORD_HASH_MAX_BYTES:
        raise bad_field_error(f"hash: must be at most {rules.PASSWORD_HASH_MAX_BYTES} bytes long")
    key = keys.password(account.prefix, name)
    stored = txn.get(key)
    exists = stored is not None
    previous = record_pb2.PasswordRecord.FromString(stored or b"")
    is_revoked = exists and not command.if_hash and previous.hash != command.hash
    if is_revoked and command.track_revocation:
        account.record_updated(record_pb2.OBJECT_KIND_ACCOUNT, 0)
    if command.if_hash:
        # A rehash must not undo a change or a deletion that was committed since the login.
        if previous.hash == command.if_hash:
            previous.hash = command.hash
            txn.put(key, previous)
    elif not command.hash:
        if not exists:
            raise MailstoreError(
                error_pb2.ERROR_REASON_PASSWORD_NOT_FOUND,
                "the account has no password with this name",
            )
        txn.delete(key)
    else:
        start = keys.password(account.prefix)
        limit = rules.PASSWORDS_PER_ACCOUNT_MAX
        if (
            not exists
            and len(tuple(islice(txn.scan(start, keys.prefix_end(start)), limit))) == limit
        ):
            raise limit_reached_error("passwords", limit)
        record = record_pb2.PasswordRecord(
            format=rules.FORMAT, hash=command.hash, created_ms=context.now_ms
        )
        if previous.hash == command.hash:
            record.modseq = previous.modseq
        elif command.track_revocation:
            record.modseq = account.modseq if is_revoked else account.record.modseq
        txn.put(key, record)
    return _make_reply(account.close())


def record_login(context: CommandContext, command: command_pb2.Command) -> command_pb2.Reply:
    """Raise the time of an account's last login, without changing any other row."""
    login = command.record_login
    txn, prefix = context.txn, account_key_prefix(login.account_id)
    if txn.get(keys.account_record(prefix)) is None:
        raise account_not_found_error()
    key, time_ms = keys.last_login(prefix), min(login.time_ms or context.now_ms, context.now_ms)
    record = record_pb2.LastLoginRecord.FromString(txn.get(key) or b"")
    if time_ms > record.time_ms:
        record.format = rules.FORMAT
        record.time_ms = time_ms
        txn.put(key, record)
    return _make_reply()


def revoke_logins(account: AccountChange) -> None:
    """Record that all logins before the current change of an account are invalid."""
    key = keys.last_login(account.prefix)
    record = record_pb2.LastLoginRecord.FromString(account.txn.get(key) or b"")
    record.format = rules.FORMAT
    record.disabled_modseq = account.modseq
    account.txn.put(key, record)


def set_alias(context: CommandContext, command: command_pb2.SetAlias) -> command_pb2.Reply:
    """Set the targets of an alias, or delete the alias if the command has no targets."""
    txn, key = context.txn, alias_key(command.account_id)
    stored = txn.read(key, record_pb2.AliasRecord)
    if not command.targets:
        if stored is None:
            raise MailstoreError(error_pb2.ERROR_REASON_ALIAS_NOT_FOUND, "no such alias")
        _check_precondition(command, stored)
        txn.delete(key)
        return _make_reply()
    if txn.get(keys.account_record(account_key_prefix(command.account_id))) is not None:
        raise MailstoreError(
            error_pb2.ERROR_REASON_ACCOUNT_EXISTS, "an account with this name already exists"
        )
    _check_precondition(command, stored)
    name_pointers.check_round(context, command.pointer_round)
    created_ms = stored.created_ms if stored is not None and command.keep_created_time else 0
    put_alias(context, command.account_id, command.targets, created_ms)
    return _make_reply()


def _check_precondition(
    command: command_pb2.SetAlias, stored: record_pb2.AliasRecord | None
) -> None:
    if command.if_absent and stored is not None:
        raise MailstoreError(error_pb2.ERROR_REASON_ETAG_MISMATCH, "the alias already exists")
    if not command.if_etag:
        return
    if stored is None or compute_alias_etag(stored.targets, stored.created_ms) != command.if_etag:
        raise MailstoreError(
            error_pb2.ERROR_REASON_ETAG_MISMATCH, "the alias has changed since it was read"
        )


def put_alias(
    context: CommandContext, name: str, targets: Sequence[str], created_ms: int = 0
) -> None:
    """Store an alias. The caller must ensure that no account has the same name."""
    if len(targets) > rules.ALIAS_TARGETS_MAX:
        raise limit_reached_error("targets per alias", rules.ALIAS_TARGETS_MAX)
    if max(len(target.encode()) for target in targets) > rules.ALIAS_TARGET_MAX_BYTES:
        raise bad_field_error(
            f"targets: each target must be at most {rules.ALIAS_TARGET_MAX_BYTES} bytes long"
        )
    record = record_pb2.AliasRecord(
        format=rules.FORMAT, targets=targets, created_ms=created_ms or context.now_ms
    )
    context.txn.put(alias_key(name), record)


def alias_key(name: str) -> bytes:
    """Return the storage key of an alias. Raises BAD_FIELD if `name` is not a valid id."""
    return keys.alias(compute_slot(name), rules.encode_account_id(name))


def _make_reply(state: command_pb2.AccountState | None = None) -> command_pb2.Reply:
    return command_pb2.Reply(format=rules.FORMAT, login=command_pb2.LoginOutcome(), state=state)
