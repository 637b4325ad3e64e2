"""Answers Postfix's lookups over its socketmap protocol: socketmap_table(5).

    virtual_mailbox_domains = socketmap:unix:private/mailraft:domains
    virtual_mailbox_maps = socketmap:unix:private/mailraft:mailboxes
    virtual_alias_maps = socketmap:unix:private/mailraft:aliases
    smtpd_sender_login_maps = socketmap:unix:private/mailraft:senders
    transport_maps = socketmap:unix:private/mailraft:transports

Postfix sends only complete addresses to a socketmap, so address extensions and catch-alls are
handled here. If the store does not respond or an alias is broken, the reply is TEMP and Postfix
defers the mail. So it is during a restore of the cluster, and for every unknown key while the
cluster is empty. The outside recipient of the alarms is exempt, or nobody would hear of that.

The table `transports` is needed only while a domain is being migrated.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from typing import Final

from mailraft.accounts.addresses.directory import UnusableNameError
from mailraft.accounts.addresses.resolver import AddressResolver, AliasLoopError, DelegateLookup
from mailraft.accounts.addresses.restore_gate import EmptyClusterError, RestoreInProgressError
from mailraft.accounts.aliases.limits import REPLY_MAX_BYTES
from mailraft.accounts.domains.suspension import DomainSuspendedError
from mailraft.gateway.auth.authenticator import BackendUnavailableError
from mailraft.gateway.common.admission import MTA_BUDGET_S, GatewayAdmission, derive_queue_name
from mailraft.gateway.common.stream import ConnectionClosedError, ProtocolStream
from mailraft.gateway.postfix.role_addresses import find_substitute
from mailraft.wire.addresses import MailAddress, has_control_characters, sasl_username
from mailraft.wire.errors import MailraftError, UnavailableError

REQUEST_MAX_BYTES: Final = 10_000
IDLE_TIMEOUT_S: Final = 3_600.0  # Postfix keeps its connections open.
_OUTSIDE_TIMEOUT_S: Final = 3.0
_DIGITS_MAX: Final = 10
_NOT_FOUND: Final = "NOTFOUND "
_EXPLAINED_ERRORS: Final = (
    BackendUnavailableError,
    DomainSuspendedError,
    EmptyClusterError,
    RestoreInProgressError,
    UnusableNameError,
)


class SocketmapServer:
    """A socketmap server for the lookup tables of addresses, domains and transports.

    `has_external_users` means that a login back end knows recipients who have no account yet.
    `is_outside_recipient` selects the keys that are known to be absent even if a lookup fails.
    `fallback_postmaster` gets the mail for role addresses while the cluster has no postmaster.
    """

    def __init__(
        self,
        addresses: AddressResolver,
        list_delegates: DelegateLookup | None = None,
        *,
        admission: GatewayAdmission | None = None,
        has_external_users: bool = False,
        is_outside_recipient: Callable[[str], bool] = lambda _: False,
        fallback_postmaster: str = "",
    ) -> None:
        self._fallback_postmaster = fallback_postmaster
        self._is_outside_recipient = is_outside_recipient
        self._has_external_users = has_external_users
        self._admission = admission or GatewayAdmission()
        self._addresses, self._list_delegates = addresses, list_delegates
        self._maps: dict[str, Callable[[str], Awaitable[Sequence[str]]]] = {
            "mailboxes": self._look_up_mailbox,
            "aliases": self._look_up_alias,
            "senders": self._look_up_senders,
            "domains": self._look_up_domain,
            "transports": self._look_up_transport,
        }

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Serve one socketmap connection until either side closes it."""
        stream = ProtocolStream(reader, writer, IDLE_TIMEOUT_S)
        with suppress(ConnectionClosedError):
            while (request := await _read_netstring(stream)) is not None:
                reply = (await self._handle_request(request)).encode()
                await stream.write(b"%d:%s," % (len(reply), reply))

    async def _handle_request(self, request: bytes) -> str:
        name, _, key = request.decode("utf-8", "surrogateescape").partition(" ")
        if name not in self._maps:
            return f"PERM there is no map {ascii(name)[1:-1]}: use one of {', '.join(self._maps)}"
        if has_control_characters(key):
            return _NOT_FOUND
        look_up = self._look_up_outside if self._is_outside_recipient(key) else self._look_up
        try:
            values = await look_up(name, key)
        except _EXPLAINED_ERRORS as error:
            return f"TEMP {error}"
        except MailraftError as error:
            return f"TEMP {error.name}"
        except AliasLoopError as error:
            return f"TEMP {error}"
        except ValueError as error:
            return f"TEMP an alias target is not a valid address: {error}"
        reply = f"OK {', '.join(values)}" if values else _NOT_FOUND
        if len(reply.encode()) > REPLY_MAX_BYTES:
            return f"TEMP the result exceeds the socketmap limit of {REPLY_MAX_BYTES} bytes"
        return reply

    async def _look_up_outside(self, name: str, key: str) -> Sequence[str]:
        try:
            async with asyncio.timeout(_OUTSIDE_TIMEOUT_S):
                return await self._look_up(name, key)
        except MailraftError, TimeoutError:
            # The domain may have been added a moment before the outage.
            if self._addresses.table.is_hosted(key.rpartition("@")[2]):
                raise UnavailableError("the store does not respond") from None
            return []

    async def _look_up(self, name: str, key: str) -> Sequence[str]:
        with self._admission.create_seat("postfix", MTA_BUDGET_S) as seat:
            if name != "domains":  # That table is in memory, and all mail needs the same keys.
                await seat.take(derive_queue_name(self._addresses, key), name)
            await self._addresses.check_restore()
            values = await self._maps[name](await self._unfold_key(key))
            if not values and name in ("domains", "aliases"):
                await self._confirm_absence()
            return values

    async def _confirm_absence(self) -> None:
        """Keep Postfix from refusing a lost domain, or from skipping a lost alias for good."""
        gate = self._addresses.gate
        # The mail for an external user must get through, because it creates the first account.
        if gate is not None and not self._has_external_users:
            await gate.confirm_absence()

    async def _unfold_key(self, key: str) -> str:
        """Undo the case folding with which Postfix turns `straße.example` into another domain."""
        table = await self._addresses.read_table()
        local_part, at, domain = key.rpartition("@")
        return local_part + at + table.unfold_domain(domain)

    async def _look_up_domain(self, domain: str) -> Sequence[str]:
        # A suspended domain stays in the table, or Postfix would relay or bounce its queued mail.
        table = await self._addresses.read_table()
        return [domain] if table.is_hosted(domain) else []

    async def _look_up_transport(self, address: str) -> Sequence[str]:
        old_server = await self._addresses.find_old_server(address)
        # An LMTP server never relays, so the mail cannot come back.
        return [f"lmtp:inet:{old_server}"] if old_server else []

    async def _look_up_alias(self, address: str) -> Sequence[str]:
        targets = await self._addresses.expand_alias(address)
        return targets or await find_substitute(self._addresses, address, self._fallback_postmaster)

    async def _look_up_mailbox(self, address: str) -> Sequence[str]:
        return [address] if await self._addresses.is_known(address) else []

    async def _look_up_senders(self, address: str) -> Sequence[str]:
        senders = await self._addresses.find_senders(address, self._list_delegates)
        table = self._addresses.table
        # An SMTP session may have logged in before the suspension.
        if table.is_suspended(MailAddress.parse(address).domain):
            return []
        return [sasl_username(each) for each in senders if not table.is_account_suspended(each)]


async def _read_netstring(stream: ProtocolStream) -> bytes | None:
    """Read one netstring and return its content.

    Return None if it is malformed, in which case the rest of the stream cannot be parsed.
    """
    length = b""
    while (digit := await stream.read_exactly(1)) != b":":
        length += digit
        if not length.isdigit() or len(length) > _DIGITS_MAX or int(length) > REQUEST_MAX_BYTES:
            return None
    if not length:
        return None
    data = await stream.read_exactly(int(length) + 1)
    return data[:-1] if data.endswith(b",") else None
