"""A mistyped argument of a client method raises an error that names the argument."""

from __future__ import annotations

import inspect
from typing import Any

import pytest

from mailraft.client import Ack, AsyncClient, Client, Consistency, MailboxRole, Recipient, errors
from mailraft.client.failures import to_call_error
from mailraft.v1 import mailbox_pb2, message_service_pb2

CLIENT_CLASSES = [AsyncClient, Client]
WITH_OPTIONS = [
    (client_class, name)
    for client_class in CLIENT_CLASSES
    for name, method in inspect.getmembers(client_class, inspect.isfunction)
    if name[0] != "_" and "args" in inspect.signature(method).parameters
]


async def _resolve(called: Any) -> Any:
    return await called if inspect.isawaitable(called) else called


@pytest.mark.parametrize(("kind", "name"), WITH_OPTIONS)
async def test_an_unknown_option_is_rejected(kind: type, name: str) -> None:
    """Every method with options rejects an unknown keyword before sending, and suggests the
    closest.
    """
    method = getattr(kind("127.0.0.1:1", insecure=True), name)
    with pytest.raises(
        TypeError, match=rf"{name}\(\) got .*'deadlines': did you mean 'deadline_s'"
    ):
        await _resolve(method(deadlines=1))


@pytest.mark.parametrize("kind", CLIENT_CLASSES)
@pytest.mark.parametrize(
    ("name", "wrong", "right"),
    [
        ("deliver", "akc", "ack"),
        ("deliver", "keyword", "keywords"),
        ("get_account", "consistancy", "consistency"),
        ("list_messages", "pagesize", "page_size"),
        ("iter_messages", "pagesize", "page_size"),
        ("move_messages", "sorce", "source"),
    ],
)
async def test_the_closest_keyword_is_suggested(
    kind: type, name: str, wrong: str, right: str
) -> None:
    """The suggestion for a mistyped keyword considers both the method's parameters and its
    options.
    """
    method = getattr(kind("127.0.0.1:1", insecure=True), name)
    with pytest.raises(TypeError, match=f"'{wrong}': did you mean '{right}'"):
        await _resolve(method(**{wrong: 1}))


@pytest.mark.parametrize("kind", CLIENT_CLASSES)
def test_the_default_levels_of_a_client_are_validated(kind: type) -> None:
    """Unknown keys in the `reads` and `writes` arguments of a client are rejected with a
    suggestion.
    """
    with pytest.raises(TypeError, match=r"reads got .*'consistancy': did you mean 'consistency'"):
        kind("127.0.0.1:1", insecure=True, reads={"consistancy": 1})
    with pytest.raises(TypeError, match=r"writes got .*'akc': did you mean 'ack'"):
        kind("127.0.0.1:1", insecure=True, writes={"akc": 1})


@pytest.mark.parametrize("kind", CLIENT_CLASSES)
@pytest.mark.parametrize(("name", "level"), [("reads", Consistency.LEASE), ("writes", Ack.ALL)])
def test_a_bare_level_is_rejected_with_an_example(kind: type, name: str, level: int) -> None:
    """The message shows the mapping that the argument needs."""
    with pytest.raises(TypeError, match=f"{name} must be a mapping, such as"):
        kind("127.0.0.1:1", insecure=True, **{name: level})


def test_validated_methods_remain_coroutine_functions() -> None:
    """Keyword validation keeps async methods coroutine functions, which mock libraries rely on."""
    assert inspect.iscoroutinefunction(AsyncClient.deliver)
    assert not inspect.iscoroutinefunction(Client.deliver)


def test_a_string_is_rejected_where_a_list_is_expected() -> None:
    """A string in place of a list raises TypeError instead of being split into characters."""
    mail = Client("127.0.0.1:1", insecure=True)
    with pytest.raises(TypeError, match="`to` must be a list"):
        mail.deliver(b"x", to="alice")
    with pytest.raises(TypeError, match="`keywords` must be a list"):
        mail.deliver(b"x", to=["alice"], keywords="seen")
    with pytest.raises(TypeError, match="`keywords` must be a list"):
        mail.deliver(b"x", to=[Recipient("alice", keywords="seen")])
    with pytest.raises(TypeError, match="`add` must be a list"):
        mail.modify_keywords("alice", ["M1"], add="seen")
    with pytest.raises(TypeError, match="`thread_ids` must be a list"):
        mail.get_threads("alice", "T1")


def test_a_role_is_accepted_wherever_a_mailbox_is_named(monkeypatch: pytest.MonkeyPatch) -> None:
    """If a request field needs a mailbox id, a role is looked up, except INBOX, whose id is
    fixed.
    """
    requests: list[Any] = []

    def unary(request: Any, _deadline_s: float) -> Any:
        requests.append(request)
        if isinstance(request, mailbox_pb2.GetMailboxRequest):
            return mailbox_pb2.GetMailboxResponse(mailbox=mailbox_pb2.Mailbox(id="F7"))
        return message_service_pb2.MoveMessagesResponse()

    mail = Client("127.0.0.1:1", insecure=True)
    monkeypatch.setattr(mail, "_send", unary)
    mail.move_messages("alice", ["M1"], MailboxRole.ARCHIVE, source="INBOX")
    mail.move_messages("alice", ["M1"], "INBOX", source=MailboxRole.ARCHIVE)
    first, _, second = requests
    assert (first.source_mailbox_id, second.source_mailbox_id) == ("F1", "F7")


@pytest.mark.parametrize(
    ("field", "parameter"),
    [
        ("source_mailbox_id", "source"),
        ("read_options.max_staleness_ms", "max_staleness_ms"),
        ("mailbox.name", "name"),
        ("messages[1].content", "messages[1].raw"),
    ],
)
def test_errors_name_the_parameter(field: str, parameter: str) -> None:
    """A BadFieldError message names the method's parameter, while `fields` names the API field."""
    error = to_call_error(
        errors.BadFieldError(f"{field}: is wrong", fields={field: "is wrong"}), b""
    )
    assert str(error) == error.message == f"{parameter}: is wrong"
    assert error.fields == {field: "is wrong"}


def test_the_error_for_an_oversized_message_states_the_limit() -> None:
    """MessageTooLargeError states both the size of the message and the limit."""
    mail = Client("127.0.0.1:1", insecure=True)
    with pytest.raises(errors.MessageTooLargeError, match=r"has 52428801 bytes.* is 52428800"):
        mail.upload("alice", bytes(50 * 1024 * 1024 + 1))
