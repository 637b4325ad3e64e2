"""Reads and conditionally writes the records of domains and the address policy."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Final

from mailraft.accounts.domains import cache
from mailraft.accounts.domains.records import (
    ACCOUNT,
    NAMES_PREFIX,
    POLICY_DOCUMENT,
    PREFIX,
    RESTORE_DOCUMENT,
    SETTINGS_DOCUMENT,
    AddressPolicy,
    DomainRecord,
    PublishedSettings,
    decode_record,
    encode_record,
)
from mailraft.accounts.retry import write_once
from mailraft.client import (
    AsyncClient,
    Consistency,
    DeleteDocument,
    DocumentChange,
    PutDocument,
    UpdateDocument,
    errors,
)
from mailraft.common.errors import SettingsError
from mailraft.v1 import document_pb2
from mailraft.wire import feature_levels
from mailraft.wire.addresses import ascii_domain, is_valid_domain

# An empty document TARGET/ALIAS exists for each alias domain, so that no change lists all domains.
_ALIASES_PREFIX: Final = f"{PREFIX}aliases/"
_ATTEMPTS_MAX: Final = 100


class DomainAliasError(SettingsError):
    """A change would leave an alias domain without its target, or make a chain of alias domains."""


class DomainStore:
    """The stored domains and policy. Reads are linearizable.

    A write returns once the cached tables of all processes have expired, so that every later
    request observes it. Writes raise EtagMismatchError if the record has changed since it was read,
    DomainAliasError, and FeatureNotEnabledError.
    """

    def __init__(self, client: AsyncClient) -> None:
        self._client = client

    async def is_enabled(self) -> bool:
        """Return whether the cluster's feature level allows it to store domains."""
        return (await self._client.capabilities()).feature_level >= feature_levels.DOMAINS

    async def get(self, name: str) -> DomainRecord | None:
        """Return the domain with this name in any spelling, or None if it is not stored."""
        if not is_valid_domain(name):
            return None
        document = await self._read(NAMES_PREFIX + ascii_domain(name))
        return decode_record(DomainRecord, document) if document else None

    async def list_alias_domains(self, name: str) -> list[str]:
        """Return the names of the domains that are aliases of a domain."""
        target = ascii_domain(name)
        prefix = _format_pointer_name(target, "")
        listing = self._client.list_documents(ACCOUNT, prefix, consistency=Consistency.LINEARIZABLE)
        names = []
        with suppress(errors.AccountNotFoundError):
            async for pointer in listing:
                # A restore can bring back the pointer of a domain that has changed since.
                record = await self.get(pointer.name.removeprefix(prefix))
                if record is not None and record.alias_of == target:
                    names.append(record.name)
        return names

    async def create(self, record: DomainRecord) -> DomainRecord:
        """Store a new domain, and return it with its etag. An existing one is a mismatch."""
        return await self._put(replace(record, etag=""), former_target="")

    async def update(self, record: DomainRecord) -> DomainRecord:
        """Replace the domain that has the record's etag, and return it with its new etag."""
        current = await self._read_unchanged(record)
        if record.alias_of:
            await self._check_has_no_aliases(record.name)
        return await self._put(record, former_target=current.alias_of)

    async def delete(self, record: DomainRecord) -> None:
        """Delete the domain that has the record's etag. Its accounts and aliases remain."""
        current = await self._read_unchanged(record)
        await self._check_has_no_aliases(record.name)
        changes = [DeleteDocument(NAMES_PREFIX + record.name, if_etag=record.etag)]
        if current.alias_of:
            changes.append(DeleteDocument(_format_pointer_name(current.alias_of, record.name)))
        await self._write(changes)

    async def get_policy(self) -> AddressPolicy:
        """Return the address policy, or the default one without an etag if none is stored."""
        document = await self._read(POLICY_DOCUMENT)
        return decode_record(AddressPolicy, document) if document else AddressPolicy()

    async def set_policy(self, policy: AddressPolicy) -> AddressPolicy:
        """Replace the policy that has the same etag, and return it with its new etag."""
        etag = await self._write([_build_put(POLICY_DOCUMENT, policy)])
        return replace(policy, etag=etag)

    async def publish(self, settings: PublishedSettings) -> None:
        """Replace the published settings of the gateways, unless they are unchanged."""
        content = encode_record(settings)
        document = await self._read(SETTINGS_DOCUMENT)
        if document is None or document.content != content:
            await self._write([PutDocument(SETTINGS_DOCUMENT, content)])

    async def mark_restore(self) -> None:
        """Make gateways defer all mail, if the feature level allows a table of domains."""
        if await self.is_enabled():
            await self._write([PutDocument(RESTORE_DOCUMENT)])

    async def has_restore_mark(self) -> bool:
        """Return whether a restore has left its mark."""
        return await self.is_enabled() and await self._read(RESTORE_DOCUMENT) is not None

    async def unmark_restore(self) -> None:
        """Remove the mark of a restore, if there is one."""
        if await self.has_restore_mark():
            await self._write([DeleteDocument(RESTORE_DOCUMENT)])

    async def _put(self, record: DomainRecord, *, former_target: str) -> DomainRecord:
        changes: list[DocumentChange] = [_build_put(NAMES_PREFIX + record.name, record)]
        if former_target and former_target != record.alias_of:
            changes.append(DeleteDocument(_format_pointer_name(former_target, record.name)))
        if record.alias_of in ("", former_target):
            return replace(record, etag=await self._write(changes))
        changes.append(PutDocument(_format_pointer_name(record.alias_of, record.name)))
        for _ in range(_ATTEMPTS_MAX):
            target = await self._read_target(record)
            # The target's new etag stops a concurrent change that has found it without aliases.
            renewal = UpdateDocument(NAMES_PREFIX + target.name, if_etag=target.etag)
            try:
                return replace(record, etag=await self._write([*changes, renewal]))
            except errors.EtagMismatchError as error:
                if error.metadata.get("document") != renewal.name:
                    raise
        raise errors.OverloadedError(f"the domain {record.alias_of} keeps changing; try again")

    async def _read_target(self, record: DomainRecord) -> DomainRecord:
        if record.alias_of == record.name:
            raise DomainAliasError(f"{record.name} cannot be an alias of itself")
        target = await self.get(record.alias_of)
        if target is None:
            raise DomainAliasError(f"there is no domain {record.alias_of}; add it first")
        if target.alias_of:
            raise DomainAliasError(f"{target.name} is itself an alias of {target.alias_of}")
        return target

    async def _read_unchanged(self, record: DomainRecord) -> DomainRecord:
        current = await self.get(record.name)
        if current is None or current.etag != record.etag:
            raise errors.EtagMismatchError(f"{record.name} has changed since it was read")
        return current

    async def _check_has_no_aliases(self, name: str) -> None:
        if aliases := await self.list_alias_domains(name):
            raise DomainAliasError(f"{name} still has alias domains: {', '.join(aliases)}")

    async def _read(self, name: str) -> document_pb2.Document | None:
        try:
            found = await self._client.get_documents(
                ACCOUNT, [name], consistency=Consistency.LINEARIZABLE
            )
        except errors.AccountNotFoundError:
            return None
        except errors.MethodNotAllowedError, errors.UnimplementedError:
            # Nodes of 0.6.0 do not let the web process read these documents. Nodes before 0.5.0
            # have no documents.
            if await self.is_enabled():
                raise
            return None
        return found.get(name)

    async def _write(self, changes: Sequence[DocumentChange]) -> str:
        capabilities = await self._client.capabilities()
        feature_levels.require(feature_levels.DOMAINS, capabilities.feature_level)
        try:
            etag = await write_once(self._client.write_documents, ACCOUNT, changes)
        except errors.AccountNotFoundError:
            with suppress(errors.AccountExistsError):
                await write_once(self._client.create_account, ACCOUNT)
            etag = await write_once(self._client.write_documents, ACCOUNT, changes)
        await asyncio.sleep(cache.MAX_AGE_S)
        return etag


def _build_put(name: str, record: DomainRecord | AddressPolicy) -> PutDocument:
    content = encode_record(record)
    return PutDocument(name, content, if_etag=record.etag or None, if_absent=not record.etag)


def _format_pointer_name(target: str, alias: str) -> str:
    return f"{_ALIASES_PREFIX}{target}/{alias}"
