"""The records that make accounts admins.

A record is stored in the admin's own account and is bound to its incarnation. A user's request
therefore needs no other shard, and a later account with the same name inherits nothing. The hidden
web account has a pointer to each admin, which only serves the listing.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, field, replace
from functools import partial
from typing import Final, NamedTuple

from mailraft.accounts.administration.authority import AdminAuthority
from mailraft.accounts.logins.web_documents import ADMIN_DOCUMENT, PREFIX
from mailraft.accounts.retry import write_once
from mailraft.accounts.shares.names import TEAM_ATTRIBUTE
from mailraft.client import Consistency, PutDocument, errors
from mailraft.common.concurrency import run_concurrently
from mailraft.common.errors import ClusterError, SettingsError
from mailraft.v1 import document_pb2
from mailraft.web.records.key import hash_secret
from mailraft.web.records.second_factor import SecondFactor
from mailraft.web.records.store import WebRecordNotFoundError, WebRecordStore
from mailraft.wire.name_search import WEB_ACCOUNT, is_hidden

ADMINS_MAX: Final = 1_000
# `admin list` reminds the operator for this long to add a renamed admin again.
FORMER_ADMIN_LISTED_MS: Final = 30 * 86_400_000
_CONCURRENT_READS: Final = 16
POINTERS_PREFIX: Final = f"{PREFIX}admins/"


class ProviderIdentity(NamedTuple):
    """A person at an OpenID provider. Unlike an address, a subject is never given to another."""

    issuer: str
    subject: str


@dataclass(frozen=True, slots=True)
class AdminRecord:
    """An admin or a domain admin. `etag` identifies the stored version that was read.

    Only `identity` can log in to the account by single sign-on.
    """

    account_id: str
    incarnation: str
    authority: AdminAuthority
    factor: SecondFactor = field(default_factory=SecondFactor)
    etag: str | None = None
    identity: ProviderIdentity | None = None

    @property
    def is_enrolled(self) -> bool:
        """Whether the admin has set up a second factor."""
        return bool(self.factor.secret)


class AdminRecords:
    """Reads and changes admins. A concurrent change of one admin raises EtagMismatchError."""

    def __init__(self, records: WebRecordStore) -> None:
        self._records, self._client = records, records.client

    async def read(self, account_id: str, incarnation: str) -> AdminRecord | None:
        """Return the record of one incarnation of an account, or None if it is no admin."""
        record = await self._records.read(account_id, ADMIN_DOCUMENT, incarnation)
        if record is None:
            return None
        authority = AdminAuthority.from_json(record.value["authority"])
        factor = SecondFactor(**record.value["factor"])
        linked = record.value.get("identity")
        identity = ProviderIdentity(*linked) if linked else None
        return AdminRecord(account_id, incarnation, authority, factor, record.etag, identity)

    async def find(self, account_id: str) -> AdminRecord | None:
        """Return the record of the account that has this id now, or None."""
        try:
            account = await self._client.get_account(
                account_id, consistency=Consistency.LINEARIZABLE
            )
        except errors.AccountNotFoundError:
            return None
        return await self.read(account_id, account.incarnation)

    async def list_names(self) -> Sequence[str]:
        """Return the accounts that were made admins, even if they were renamed or deleted since."""
        pointers = await self._records.list_documents(WEB_ACCOUNT, POINTERS_PREFIX)
        return sorted(each.content.decode(errors="replace") for each in pointers)

    async def list(self) -> Sequence[AdminRecord]:
        """Return all admins in the order of their names."""
        names, found = await self.list_names(), []
        for start in range(0, len(names), _CONCURRENT_READS):
            found += await asyncio.gather(*map(self.find, names[start : start + _CONCURRENT_READS]))
        return [each for each in found if each is not None]

    async def set(
        self, account_id: str, authority: AdminAuthority, *, dry_run: bool = False
    ) -> AdminRecord:
        """Make an account an admin, or replace its authority. Raises AccountNotFoundError."""
        account = await self._client.get_account(account_id, consistency=Consistency.LINEARIZABLE)
        if is_hidden(account_id) or TEAM_ATTRIBUTE in account.attributes:
            raise SettingsError(f"{account_id} cannot be an admin, because it is not a user")
        if len({account_id, *await self._retire_pointers(dry_run=dry_run)}) > ADMINS_MAX:
            raise ClusterError(f"a cluster can have at most {ADMINS_MAX:,} admins")
        # A record that is not authentic is replaced too.
        document = await self._records.get_document(account_id, ADMIN_DOCUMENT)
        current = await self.read(account_id, account.incarnation)
        etag, factor = document.etag if document else None, current and current.factor
        identity = current.identity if current else None
        admin = AdminRecord(
            account_id, account.incarnation, authority, factor or SecondFactor(), etag, identity
        )
        if dry_run:
            return admin
        await self._records.create_web_account()
        # The pointer comes first, so that an interruption cannot leave an unlisted admin.
        pointer = PutDocument(_format_pointer_name(account_id), account_id.encode())
        await write_once(self._client.write_documents, WEB_ACCOUNT, [pointer])
        await self._write(admin)
        return admin

    async def remove(self, account_id: str, *, dry_run: bool = False) -> None:
        """Make an admin an ordinary user. Raises WebRecordNotFoundError."""
        pointer = await self._records.get_document(WEB_ACCOUNT, _format_pointer_name(account_id))
        if not pointer and not await self._records.get_document(account_id, ADMIN_DOCUMENT):
            raise _describe_absence(account_id)
        if dry_run:
            return
        await self._records.delete(account_id, ADMIN_DOCUMENT)
        if pointer:
            await self._records.delete(WEB_ACCOUNT, pointer.name, pointer.etag)

    async def exclude_domain(self, admin: AdminRecord, domain: str) -> None:
        """Remove one of an admin's domains, unless the record has changed since its read."""
        await self._write(replace(admin, authority=admin.authority.exclude_domain(domain)))

    async def reset_second_factor(self, account_id: str, *, dry_run: bool = False) -> None:
        """End an admin's sessions and require a new enrolment. Raises WebRecordNotFoundError."""
        if (admin := await self.find(account_id)) is None:
            raise _describe_absence(account_id)
        if not dry_run:
            await self.save_factor(admin, SecondFactor())

    async def save_factor(self, admin: AdminRecord, factor: SecondFactor) -> None:
        """Store the new state of a second factor, unless the record has changed since its read."""
        await self._write(replace(admin, factor=factor))

    async def save_identity(self, admin: AdminRecord, identity: ProviderIdentity | None) -> None:
        """Link an admin to an identity or to none, unless the record has changed since its read."""
        await self._write(replace(admin, identity=identity))

    async def _retire_pointers(self, *, dry_run: bool) -> Sequence[str]:
        """Let the pointers to accounts that no longer exist expire, and return the other names."""
        pointers = await self._records.list_documents(WEB_ACCOUNT, POINTERS_PREFIX)
        names = []

        async def check(pointer: document_pb2.Document) -> None:
            name = pointer.content.decode(errors="replace")
            if not await self._is_gone(name):
                names.append(name)
            elif not dry_run:
                await self._let_expire(pointer)

        checks = (partial(check, each) for each in pointers if not each.expire_time_ms)
        await run_concurrently(checks, _CONCURRENT_READS)
        return names

    async def _is_gone(self, account_id: str) -> bool:
        try:
            await self._client.get_account(account_id, consistency=Consistency.LINEARIZABLE)
        except errors.MailraftError as error:
            # The shard of one admin must not keep others from being added.
            return isinstance(error, errors.AccountNotFoundError)
        return False

    async def _let_expire(self, pointer: document_pb2.Document) -> None:
        end_ms = self._records.now_ms() + FORMER_ADMIN_LISTED_MS
        change = PutDocument(
            pointer.name, pointer.content, expire_time_ms=end_ms, if_etag=pointer.etag
        )
        with suppress(errors.EtagMismatchError):  # A namesake has just become an admin.
            await write_once(self._client.write_documents, WEB_ACCOUNT, [change])

    async def _write(self, admin: AdminRecord) -> None:
        value = {
            "authority": admin.authority.to_json(),
            "factor": asdict(admin.factor),
            "identity": admin.identity,
        }
        await self._records.write(
            admin.account_id, ADMIN_DOCUMENT, value, admin.incarnation, if_etag=admin.etag
        )


def _format_pointer_name(account_id: str) -> str:
    return POINTERS_PREFIX + hash_secret(account_id)  # An id may contain slashes.


def _describe_absence(account_id: str) -> WebRecordNotFoundError:
    return WebRecordNotFoundError(
        f"{account_id} is not an admin", "list the admins: mailraft admin list"
    )
