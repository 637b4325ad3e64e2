"""The one step that decides when a command of any protocol may start its work.

All protocols of a gateway share one fair queue, in which each protocol is a caller. A command takes
a seat after it has been received completely, and has none while it waits for its peer.

A seat also expires. A command that waits for an unavailable shard, for cold storage or for a long
search keeps the gateway idle, so it must not keep other commands from starting. For the same
reason, a command that holds a seat while it waits for another command cannot cause a deadlock.

A rate limit for each account was rejected, because it needs tuning, and slows an account down on an
idle server.
"""

from __future__ import annotations

import asyncio
import math
import time
from functools import partial
from typing import Final, Self

from mailraft.accounts.addresses.resolver import AddressResolver
from mailraft.wire import errors, limits
from mailraft.wire.addresses import MailAddress
from mailraft.wire.fairness.account_shares import current_account
from mailraft.wire.fairness.fair_queue import FairQueue, Seat

# The queue lets a command wait for four fifths of these times.
CLIENT_BUDGET_S: Final = 25.0  # Mail clients give up after 30 to 60 seconds.
# Postfix waits for minutes, and repeats a deferred delivery only after several more.
MTA_BUDGET_S: Final = 50.0
# A long response goes to the end of its account's queue after this time, so that the account's
# short commands do not wait for whole downloads.
SLICE_S: Final = 0.05
# A shorter time would let commands start faster than an overloaded gateway completes them.
SEAT_EXPIRY_S: Final = 1.0


class AdmissionRefusedError(errors.OverloadedError):
    """The command has not started, because too many commands of its account are waiting."""


class GatewayAdmission:
    """The fair queue of a gateway, and the expiry of its seats."""

    def __init__(self, queue: FairQueue | None = None) -> None:
        self.queue = queue or FairQueue()
        # A timer for each seat would cost as much as the rest of the admission.
        self._start_times_s: dict[CommandSeat, float] = {}
        self._timer: asyncio.TimerHandle | None = None

    def create_seat(self, protocol: str, budget_s: float = CLIENT_BUDGET_S) -> CommandSeat:
        """Return the object with which one connection takes a seat for each of its commands."""
        return CommandSeat(self, protocol, budget_s)

    def track(self, seat: CommandSeat, start_s: float) -> None:
        """Let a seat expire unless `forget` is called in time."""
        self._start_times_s[seat] = start_s
        if self._timer is None:
            self._start_timer()

    def forget(self, seat: CommandSeat) -> None:
        """Cancel the expiry of a seat."""
        del self._start_times_s[seat]

    def _start_timer(self) -> None:
        self._timer = asyncio.get_running_loop().call_later(SEAT_EXPIRY_S / 4, self._expire_seats)

    def _expire_seats(self) -> None:
        self._timer = None
        limit_s = time.monotonic() - SEAT_EXPIRY_S
        for seat, start_s in list(self._start_times_s.items()):
            if start_s <= limit_s:
                seat.pause()
        if self._start_times_s:
            self._start_timer()


class CommandSeat:
    """The seat of a connection's running command. A `with` block releases it at its end."""

    def __init__(self, admission: GatewayAdmission, protocol: str, budget_s: float) -> None:
        self._admission = admission
        self._protocol = protocol
        self._budget_s = budget_s
        self._command: tuple[str, str] | None = None  # These are its account and its kind.
        self._seat: Seat | None = None
        self._start_s = 0.0

    def __enter__(self) -> Self:
        return self

    def __exit__(self, error_type: object, *_: object) -> None:
        self.release(succeeded=error_type is None)

    async def take(self, account: str, kind: str, size_bytes: int = 0) -> None:
        """Wait until a command may start. Raises AdmissionRefusedError if that would take long.

        `size_bytes` is the size of the content that the command has brought.
        """
        try:
            await self._acquire(account, kind, self._budget_s, size_bytes)
        except errors.OverloadedError as error:
            delay_ms = error.retry_after_ms
            raise AdmissionRefusedError(error.message, retry_after_ms=delay_ms) from None

    async def wait(self, account: str, kind: str) -> None:
        """Take a seat for work that cannot be refused. The wait ends, because seats expire."""
        await self._acquire(account, kind, math.inf)

    def pause(self) -> None:
        """Give the seat up until the next `checkpoint`. Call this before a wait for the peer."""
        self._vacate(succeeded=False)

    async def checkpoint(self) -> None:
        """Wait for a new seat if the running command has paused or has used up its time slice."""
        if self._command is None:
            return
        if self._seat is not None and time.monotonic() < self._start_s + SLICE_S:
            return
        self.pause()
        await self.wait(*self._command)

    def release(self, *, succeeded: bool = True) -> None:
        """End the running command, if there is one."""
        self._command = None
        self._vacate(succeeded=succeeded)

    async def _acquire(self, account: str, kind: str, budget_s: float, size_bytes: int = 0) -> None:
        assert self._seat is None, "a command must not take a second seat"
        self._seat = await self._admission.queue.acquire(
            self._protocol, account, kind, budget_s, size_bytes=size_bytes
        )
        self._command = (account, kind)
        current_account.set(account)
        self._start_s = time.monotonic()
        self._admission.track(self, self._start_s)

    def _vacate(self, *, succeeded: bool) -> None:
        seat = self._seat
        if seat is None:
            return
        self._seat = None
        self._admission.forget(self)
        # A command that is answered from memory never yields, so no other would see its seat.
        asyncio.get_running_loop().call_soon(partial(seat.release, succeeded=succeeded))


def derive_queue_name(addresses: AddressResolver, address: str) -> str:
    """Return the account under which the lookup of an address is queued, without a lookup.

    All spellings and extensions of an address have the same result.
    """
    printable = address[: limits.ACCOUNT_ID_MAX_BYTES].encode(errors="replace").decode()
    user = addresses.delimiter.fold_user(printable)
    domain = MailAddress.parse(printable).domain
    return addresses.canonicalize(f"{user}@{domain}") if domain else user
