"""The context of a request, and of one method call within it."""

from __future__ import annotations

from collections.abc import Callable, Sequence, Sized
from dataclasses import dataclass, field
from typing import Final

from mailraft.common.pacing import Pacer
from mailraft.gateway.jmap.core import limits
from mailraft.gateway.jmap.core.account import JmapAccount
from mailraft.gateway.jmap.core.buffers import AccountBuffers, BufferReservation
from mailraft.gateway.jmap.core.errors import MethodError, invalid_argument
from mailraft.gateway.jmap.core.user import JmapUser
from mailraft.gateway.jmap.core.values import JsonMembers, JsonObject

JSON_MEMORY_FACTOR: Final = 4  # JSON is held as objects, as text and as bytes.


@dataclass(slots=True)
class JmapContext:
    """What the calls of one request share."""

    user: JmapUser
    using: frozenset[str]
    created_ids: dict[str, str]
    message_buffers: AccountBuffers
    reservation: BufferReservation
    response_bytes: int = 0
    pacer: Pacer = field(default_factory=Pacer)
    # These are the IDs of new Emails by account and creation ID. A merge can change them.
    new_emails: dict[str, dict[str, str]] = field(default_factory=dict)
    _accounts: dict[str, JmapAccount] = field(default_factory=dict)

    async def open_account(self, account_id: str) -> JmapAccount:
        """Return an account of the session, or raise accountNotFound."""
        if account_id not in self._accounts:
            self._accounts[account_id] = await self.user.open_account(account_id)
        return self._accounts[account_id]

    def resolve_id(self, text: str) -> str:
        """Replace a reference to a creation ID. An unknown one remains, and matches no object."""
        return self.created_ids.get(text[1:], text) if text.startswith("#") else text


class MethodCall:
    """One call, whose references have been resolved."""

    account: JmapAccount  # The dispatcher sets this for each method that has an accountId.

    def __init__(self, context: JmapContext, arguments: JsonObject) -> None:
        self.context = context
        self.pacer = context.pacer
        self.arguments = JsonMembers(arguments, invalid_argument)
        self.has_written = False
        self.output_bytes = 0
        self.implicit_email_set: JsonObject | None = None  # These are the arguments of that call.

    def count_output(self, size_bytes: int) -> None:
        """Count a part of the response while it is built, and stop a call that is too large."""
        self.output_bytes += size_bytes
        self.context.reservation.grow(JSON_MEMORY_FACTOR * size_bytes)
        if self.context.response_bytes + self.output_bytes > limits.RESPONSE_MAX_BYTES:
            raise response_too_large()
        self.context.reservation.check()

    def get_ids(self, name: str, maximum: int) -> list[str] | None:
        """Return the distinct IDs of an optional argument."""
        ids = self.arguments.get_list(name, str)
        if ids is None:
            return None
        check_count(ids, maximum)
        return list(dict.fromkeys(map(self.context.resolve_id, ids)))

    def require_ids(self, name: str, maximum: int) -> list[str]:
        """Return the distinct IDs of a required argument."""
        self.arguments.require(name, list)
        return self.get_ids(name, maximum) or []

    def get_properties(
        self, name: str, default: Sequence[str], is_valid: Callable[[str], bool]
    ) -> list[str]:
        """Return the distinct properties that an argument selects."""
        names = self.arguments.get_list(name, str)
        if names is None:
            return list(default)
        if len(names) > limits.PROPERTIES_MAX:
            raise invalid_argument(name, f"can have at most {limits.PROPERTIES_MAX} items")
        for each in names:
            if not is_valid(each):
                raise invalid_argument(name, f"has the invalid property {each}")
        return list(dict.fromkeys(names))

    async def open_source_account(self) -> JmapAccount:
        """Return the account from which a /copy method reads (RFC 8620 section 5.4)."""
        account_id = self.arguments.require("fromAccountId", str)
        if account_id == self.account.entry.id:
            raise invalid_argument("fromAccountId", "must differ from accountId")
        try:
            return await self.context.open_account(account_id)
        except MethodError as error:
            raise MethodError("fromAccountNotFound", str(error)) from None


def check_count(objects: Sized, maximum: int) -> None:
    """Raise requestTooLarge if a call concerns too many objects."""
    if len(objects) > maximum:
        raise MethodError("requestTooLarge", f"this call can handle at most {maximum} objects")


def response_too_large() -> MethodError:
    """Return the error for a call whose result does not fit into the response."""
    return MethodError(
        "requestTooLarge",
        f"the response would exceed {limits.RESPONSE_MAX_BYTES} bytes; "
        "request fewer objects, or set maxBodyValueBytes",
    )
