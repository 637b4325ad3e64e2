"""Runs the model test against a complete node over gRPC, and tests API-level behaviour."""

from __future__ import annotations

from collections.abc import Iterator

import pytest
from hypothesis import HealthCheck, Phase, settings
from tests.contract.test_model import reuse_ids_in_a_recreated_account

from grpc_driver import GrpcDriver
from grpc_machine import GrpcMachine
from mailbox_driver import (
    Append,
    CallRecipient,
    CreateAccount,
    Deliver,
    DeliveryOutcomes,
    Expunge,
    MessageToAppend,
    ModifyKeywords,
    RejectedCall,
    Selector,
    Success,
)
from one_node import OneNode

pytestmark = [pytest.mark.timeout(300), pytest.mark.slow]


class _UnauditedDriver(GrpcDriver):
    """A gRPC driver that skips the audit after each step, which would dominate the run time."""

    def audit(self) -> None:
        """Do nothing; the node is audited once at the end of each example."""


class NodeMachine(GrpcMachine):
    """The model test over gRPC, with a new driver for each example on one shared node."""

    server: OneNode

    def make(self) -> GrpcDriver:
        return self.server.driver(_UnauditedDriver)

    def teardown(self) -> None:
        """Check that all counters of the node equal a full scan."""
        self.server.audit()


TestMailModelOnNode = NodeMachine.TestCase
TestMailModelOnNode.settings = settings(
    max_examples=10,
    stateful_step_count=40,
    deadline=None,
    # Shrinking is disabled here because it is much faster in the test of the state machine.
    phases=(Phase.generate,),
    suppress_health_check=[HealthCheck.too_slow],
)


@pytest.fixture(autouse=True, scope="module")
def serve(node: OneNode) -> Iterator[None]:
    """Provide the node through a class attribute, because Hypothesis instantiates the class."""
    NodeMachine.server = node
    yield
    del NodeMachine.server


@pytest.fixture
def mail(node: OneNode) -> GrpcDriver:
    """A gRPC driver with its own accounts on the shared node."""
    return node.driver()


def test_fetched_bytes_are_the_appended_bytes(mail: GrpcDriver, alice: str) -> None:
    """Any content survives gRPC unchanged: NUL, 8-bit, bare LF and CR, incompressible or long."""
    raws = [b"\0", b"a\nb\r\nc\r", bytes(range(256)) * 40, b"x" * 1_000_000]
    (done,) = mail.run(Append(alice, tuple(map(MessageToAppend, raws))))
    assert isinstance(done, Success)
    assert [mail.fetch(alice, one.blob) for one in done.stored] == raws


def test_a_delivery_has_a_result_for_each_recipient(mail: GrpcDriver, alice: str) -> None:
    """Rejecting one recipient does not affect the others, and results are in request order."""
    mail.run(CreateAccount("bob", quota_bytes=3), CreateAccount("carol"))
    to = (
        CallRecipient("nobody"),
        CallRecipient(alice),
        CallRecipient("bob"),
        CallRecipient("carol", ("99",)),
    )
    (outcome,) = mail.run(Deliver(b"12345", to))
    assert isinstance(outcome, DeliveryOutcomes)
    assert outcome.results[0] == RejectedCall("ACCOUNT_NOT_FOUND")
    assert isinstance(outcome.results[1], Success)
    assert outcome.results[2:] == (RejectedCall("OVER_QUOTA"), RejectedCall("MAILBOX_NOT_FOUND"))
    mail.audit()


def test_a_recreated_account_does_not_inherit_request_ids() -> None:
    """Each of the two IDs takes effect once more, and the repeated deletion has no effect."""
    machine = NodeMachine()
    reuse_ids_in_a_recreated_account(machine)
    assert {each.name for each in machine.mail.mailboxes("ann")} == {"INBOX", "A", "B"}


def test_quota_is_exact(mail: GrpcDriver) -> None:
    """An account can use its quota exactly, and a message beyond it is rejected without effect."""
    mail.run(CreateAccount("small", quota_bytes=10, quota_messages=3))
    fits, over, rest, full = mail.run(
        Append("small", (MessageToAppend(b"12345"), MessageToAppend(b"123"))),
        Append("small", (MessageToAppend(b"123"),)),
        Append("small", (MessageToAppend(b"1"),)),
        Append("small", (MessageToAppend(b"1"),)),
    )
    assert isinstance(fits, Success)
    assert isinstance(rest, Success)
    assert over == full == RejectedCall("OVER_QUOTA")
    mail.audit()


def test_each_object_is_reported_once(mail: GrpcDriver, alice: str) -> None:
    """ListChanges reports each message once, and omits one that was created and expunged."""
    mail.run(
        Append(alice, (MessageToAppend(b"one"), MessageToAppend(b"two"))),
        ModifyKeywords(alice, Selector(("1",)), add=("x",)),
        Expunge(alice, Selector(("2",))),
        ModifyKeywords(alice, Selector(("1",)), add=("y",)),
    )
    reported = [each for page in mail.changes(alice) for each in page.changes]
    messages = [each for each in reported if each[0] == "message" and each[1] == "created"]
    assert messages == [("message", "created", "1")]
