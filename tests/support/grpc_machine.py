"""The model test of tests/contract/test_model.py, adapted to a store accessed over gRPC."""

from __future__ import annotations

import dataclasses
from collections.abc import Iterable

from tests.contract.test_model import MailMachine

from grpc_driver import GrpcDriver
from mail_model import ModelAccount
from mailbox_driver import (
    Append,
    BeginUpload,
    Call,
    CallRecipient,
    CreateMailbox,
    Deliver,
    Driver,
    DropUpload,
    MessageToAppend,
    ModifyKeywords,
    ObservedAccount,
    Outcome,
    RejectedCall,
    State,
    UpdateMailbox,
    UpdateMemberships,
    Upload,
    UploadPart,
)


class GrpcMachine(MailMachine):
    """A MailMachine that sends only calls that the API accepts and checks the change feed.

    Like a client, it reads the change feed from states that it observed earlier.
    """

    replaces_request_ids = True

    def __init__(self) -> None:
        super().__init__()
        # For each account incarnation: the observed states and the objects that existed in each.
        self.known: dict[tuple[str, tuple[int, int]], list[tuple[State, set[str]]]] = {}

    def make(self) -> Driver:
        """Create the driver. Subclasses choose the server."""
        raise NotImplementedError

    def call(self, call: Call) -> None:
        """Run a call after removing empty and duplicate values, which the API always rejects.

        An upload is a single stream here, because the service decides how to split it into parts.
        """
        match call:
            case BeginUpload():
                super().call(Upload(call.account, call.raw, call.request))
            case UploadPart() | DropUpload():
                pass
            case _:
                super().call(make_well_formed(call))

    def list_reuse_errors(self, call: Call) -> list[Outcome]:
        """Add the error for a second INBOX, which the service raises before it proposes a call."""
        rejections = super().list_reuse_errors(call)
        if isinstance(call, CreateMailbox | UpdateMailbox) and call.name in ("INBOX", None):
            rejections.append(RejectedCall("MAILBOX_EXISTS"))
        return rejections

    def check_feed(self, name: str, account: ModelAccount) -> None:
        """Check invariant 5: state(A) + ListChanges(A to B) = state(B).

        A is, in turn, the first, an intermediate and the last observed state.
        """
        assert isinstance(self.mail, GrpcDriver)
        seen = self.mail.account(name)
        assert isinstance(seen, ObservedAccount)
        existing = {
            "account 0",
            *(f"mailbox {number}" for number in account.mailboxes),
            *(f"message {number}" for number in account.messages),
        }
        incarnation = seen.state.incarnation
        known = self.known.setdefault((name, incarnation), [(State(incarnation, 0), set())])
        for index in {0, len(known) // 2, len(known) - 1}:
            since, before = known[index]
            assert self.replay_changes(name, since, before) == existing
        if known[-1][0] != seen.state:
            known.append((seen.state, existing))

    def replay_changes(self, name: str, since: State, before: set[str]) -> set[str]:
        """Return the objects that a client has after applying the change feed to `before`."""
        assert isinstance(self.mail, GrpcDriver)
        objects = set(before)
        for page in self.mail.changes_since(name, since):
            for kind, change_kind, number in page.changes:
                if change_kind == "created":
                    objects.add(f"{kind} {number}")
                elif change_kind == "destroyed":
                    objects.discard(f"{kind} {number}")
                else:
                    assert f"{kind} {number}" in objects, (
                        "the change feed updates an object that was never created"
                    )
        return objects


def make_well_formed(call: Call) -> Call:
    """Return the call without the values that the services reject during validation."""
    match call:
        case Deliver():
            each = {to.account: to for to in call.to}
            to = tuple(
                CallRecipient(
                    one.account, _deduplicate(one.mailboxes), _normalize_keywords(one.keywords)
                )
                for one in each.values()  # tidy: a plain dict
            )
            return dataclasses.replace(call, raw=call.raw or b"\0", to=to)
        case Append():
            return dataclasses.replace(call, items=tuple(map(_item, call.items)))
        case ModifyKeywords():
            replace = None if call.replace is None else _normalize_keywords(call.replace)
            return dataclasses.replace(
                call,
                add=_normalize_keywords(call.add),
                remove=_normalize_keywords(call.remove),
                replace=replace,
            )
        case UpdateMemberships():
            return dataclasses.replace(
                call,
                add=_deduplicate(call.add),
                remove=_deduplicate(call.remove),
                deleted=tuple(dict(call.deleted).items()),  # tidy: a plain dict
            )
        case UpdateMailbox() if call.name is None and call.parent is None:
            return dataclasses.replace(call, name="A")
        case _:
            return call


def _item(item: MessageToAppend) -> MessageToAppend:
    return dataclasses.replace(
        item,
        raw=b"" if item.blob else item.raw or b"\0",
        mailboxes=_deduplicate(item.mailboxes),
        keywords=_normalize_keywords(item.keywords),
    )


def _deduplicate(values: Iterable[str]) -> tuple[str, ...]:
    return tuple(dict.fromkeys(values))


def _normalize_keywords(values: Iterable[str]) -> tuple[str, ...]:
    """Normalize keywords as the services do, including when they compare a call with its retry."""
    return tuple(sorted({word.lower() for word in values if " " not in word}))
