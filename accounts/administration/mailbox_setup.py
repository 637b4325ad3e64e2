"""Gives a new account its default mailboxes, and the ages of its Trash and Junk."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass

from mailraft.accounts.administration.context import AdminContext
from mailraft.accounts.administration.errors import InvalidValueError
from mailraft.accounts.expiry import list_expiry, set_expiry
from mailraft.accounts.retry import write_once
from mailraft.accounts.special_use import DEFAULT_MAILBOXES
from mailraft.client import MailboxRole, errors
from mailraft.v1.account_pb2 import Account
from mailraft.wire import expiry, feature_levels


@dataclass(frozen=True, slots=True)
class MailboxSetup:
    """The mailboxes of a new account. An age of None follows the cluster, and 0 means never."""

    default_mailboxes: bool = False
    trash_after_ms: int | None = None
    junk_after_ms: int | None = None

    @property
    def has_defaults(self) -> bool:
        """Whether the default mailboxes are created, which an age implies."""
        return self.default_mailboxes or bool(self._ages)

    @property
    def _ages(self) -> dict[MailboxRole, int]:
        ages = {MailboxRole.TRASH: self.trash_after_ms, MailboxRole.JUNK: self.junk_after_ms}
        return {role: after_ms for role, after_ms in ages.items() if after_ms is not None}

    async def check(self, context: AdminContext) -> None:
        """Raise the error of an age that cannot be set, so that no account is created."""
        for role, after_ms in self._ages.items():
            if not expiry.is_valid_age(after_ms):
                name = DEFAULT_MAILBOXES[role]
                field = f"{name.lower()}_expunge_after"
                raise InvalidValueError(f"the age of {name} {expiry.AGE_RULE}", field)
        if self._ages:
            level = (await context.client.capabilities()).feature_level
            feature_levels.require(feature_levels.EXPIRY, level)

    async def apply(self, context: AdminContext, account: Account) -> None:
        """Create the mailboxes and set their ages. This can be repeated after an interruption."""
        if not self.has_defaults:
            return
        client = context.bind_client(account)
        name = account.account_id
        for role, path in DEFAULT_MAILBOXES.items():
            with suppress(errors.AlreadyExistsError):
                await write_once(client.create_mailbox, name, path, role=role, subscribed=True)
        by_role = {int(each.mailbox.role): each for each in await list_expiry(client, name)}
        for role, after_ms in self._ages.items():
            # A retry must not undo a later change of the age.
            if role in by_role and by_role[role].own_ms is None:
                await set_expiry(client, name, by_role[role].mailbox.id, after_ms)
