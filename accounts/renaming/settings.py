"""Copies the passwords, the quota and the other settings of an account for a rename."""

from __future__ import annotations

from contextlib import aclosing

from mailraft.accounts.addresses.rename_intents import CopyMark, without_marks
from mailraft.client import AsyncClient, Consistency
from mailraft.common.errors import ClusterError
from mailraft.v1 import account_pb2
from mailraft.wire import documents, errors, submissions


async def check_operator(client: AsyncClient, operator: AsyncClient, name: str) -> None:
    """Raise ClusterError if an account has passwords or submissions that `operator` cannot copy."""
    if await export_passwords(client, operator, name):
        return
    if not await _has_submissions(client, name):
        return
    try:
        await operator.export_passwords(name)  # This tests for the role without writing anything.
    except errors.PermissionDeniedError:
        raise ClusterError(
            f"the submissions of {name} cannot be copied", "this requires the admin certificate"
        ) from None


async def _has_submissions(client: AsyncClient, name: str) -> bool:
    """Return whether a rename has to copy documents of submissions that a service cannot write."""
    async with aclosing(client.list_documents(name, submissions.PREFIX)) as listing:
        async for each in listing:
            kind = documents.get_kind(each.name)
            if kind is documents.SUPPRESSIONS:
                # The list can be long, and only the counts sort after it.
                return bool(await client.get_documents(name, [submissions.USAGE_DOCUMENT]))
            if kind is not documents.RENAME_HISTORY and documents.is_closed_to_services(each.name):
                return True
    return False


async def export_passwords(client: AsyncClient, operator: AsyncClient, name: str) -> dict[str, str]:
    """Return the password hashes of an account. `operator` is used only if it has any."""
    if not await client.list_passwords(name, consistency=Consistency.LINEARIZABLE):
        return {}
    try:
        return await operator.export_passwords(name, consistency=Consistency.LINEARIZABLE)
    except (errors.PermissionDeniedError, errors.UnimplementedError) as error:
        raise ClusterError(
            f"the passwords of {name} cannot be copied: {error.message}",
            "this requires the admin certificate, and routers and nodes of 0.5.0 or later",
        ) from None


async def copy_settings(
    client: AsyncClient,
    operator: AsyncClient,
    source: account_pb2.Account,
    copy: account_pb2.Account,
    copy_state: str,
) -> None:
    """Give the copy the settings and passwords of `source`, and mark it as complete.

    Each write requires the copy to be in `copy_state`, so that a run that was suspended cannot
    later restore an outdated password. Raises StateMismatchError if the copy has changed, which
    includes a change by this function. A repeated call continues with what is left.
    """
    new = copy.account_id
    hashes = await export_passwords(client, operator, source.account_id)
    copied = await export_passwords(client, operator, new)
    for name in copied.keys() - hashes.keys():
        await client.delete_password(new, name, if_in_state=copy_state)
    for name, stored in hashes.items() - copied.items():
        await client.set_password(new, stored, name=name, if_in_state=copy_state)
    if source.last_login_time_ms > copy.last_login_time_ms:
        await client.record_login(new, source.last_login_time_ms)
    if source.disabled != copy.disabled:
        set_disabled = client.disable_account if source.disabled else client.enable_account
        await set_disabled(new, if_in_state=copy_state)
    mark = CopyMark(source.account_id, source.incarnation, is_complete=True)
    # The deletion log would show an unchanged value as a change of the account's retention.
    has_new_window = source.undelete_window_ms != copy.undelete_window_ms
    await client.update_account(
        new,
        max_bytes=source.quota.max_bytes,
        max_messages=source.quota.max_messages,
        attributes=without_marks(source.attributes) | mark.to_attribute(),
        keep_reserved_attributes=False,
        undelete_window_ms=source.undelete_window_ms if has_new_window else None,
        if_in_state=copy_state,
    )
