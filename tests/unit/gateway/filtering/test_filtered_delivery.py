"""Tests of what a delivery does when Sieve scripts apply. All tests share one node."""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Any

import pytest
import pytest_asyncio

from filtered_mail import (
    DELIVERED,
    SENDER,
    FilteringGateway,
    RecordingRelay,
    User,
    make_message,
    run_filtering_gateway,
)
from imap_gateway import run_single_node
from mailraft.accounts.keywords import parse_spellings
from mailraft.accounts.scripts.store import AccountScripts
from mailraft.client import AsyncClient, Consistency, MailboxRole, errors
from mailraft.gateway.filtering import evaluation
from mailraft.gateway.filtering.dry_run import evaluate_message
from mailraft.gateway.filtering.global_scripts import (
    SPAM_SCRIPT,
    GlobalScripts,
    GlobalScriptSources,
)
from mailraft.gateway.filtering.options import FilterOptions
from mailraft.sieve import MarkDuplicate, Store

pytestmark = pytest.mark.asyncio(loop_scope="module")
module_fixture = pytest_asyncio.fixture(scope="module", loop_scope="module")

REQUIRE = """require ["fileinto", "mailbox", "mailboxid", "special-use", "imap4flags", "copy",
    "editheader", "reject", "ereject", "vacation", "duplicate", "include", "body", "envelope"];
"""
LARGE_BODY = (b"x" * 78 + b"\r\n") * 15_000 + b"needle"  # This exceeds 1 MiB, so it is uploaded.
REFUSED = "550 5.7.1 no"
SPAM_TO_JUNK = GlobalScriptSources(spam_to_junk=True)


@module_fixture
async def relay() -> RecordingRelay:
    """Return the relay of both gateways."""
    return RecordingRelay()


@module_fixture
async def gateway(shared_node: str, relay: RecordingRelay) -> AsyncIterator[FilteringGateway]:
    """Yield a gateway without global scripts."""
    async with run_filtering_gateway(shared_node, relay=relay) as running:
        yield running


@module_fixture
async def other(shared_node: str, relay: RecordingRelay) -> AsyncIterator[FilteringGateway]:
    """Yield a second gateway, which also files spam."""
    options = FilterOptions(global_scripts=GlobalScripts(SPAM_TO_JUNK))
    async with run_filtering_gateway(shared_node, options, relay) as running:
        yield running


def count_calls(monkeypatch: pytest.MonkeyPatch, gateway: FilteringGateway) -> Counter[str]:
    """Count the calls about accounts that a gateway makes from now on."""
    calls: Counter[str] = Counter()

    def wrap(name: str) -> Callable[..., Any]:
        original = getattr(AsyncClient, name)

        def count(client: AsyncClient, first: Any, *args: Any, **options: Any) -> Any:
            if client.session is gateway.client.session:
                if name == "deliver":
                    calls[name] += 1
                elif getattr(first, "account_id", "").startswith("user"):
                    calls[type(first).__name__.removesuffix("Request")] += 1
            return original(client, first, *args, **options)

        return count

    for name in ("deliver", "_send"):
        monkeypatch.setattr(AsyncClient, name, wrap(name))
    return calls


async def test_the_common_case_needs_no_additional_call(
    store: AsyncClient, other: FilteringGateway, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Filing with flags costs the same calls as a delivery without scripts, once it is cached."""
    plain = await User.create(store)
    user = await User.create(store, REQUIRE + 'fileinto :flags "$Label1" "Work";', ["Work"])
    for _ in range(2):  # The first delivery stores the spelling of the keyword in the INBOX.
        await other.send(make_message(), user.address)
    calls = count_calls(monkeypatch, other)
    await other.send(make_message(), plain.name)
    assert calls == {"GetAccount": 1, "deliver": 1}
    calls.clear()
    assert await other.send(make_message(), user.name, plain.name) == [DELIVERED] * 2
    assert calls == {"GetAccount": 1, "deliver": 1}  # The plain recipient is cached by now.
    assert await user.count_messages() == {"Work": 3}


async def test_changes_apply_to_the_next_message(
    store: AsyncClient, gateway: FilteringGateway
) -> None:
    """No cache hides a saved script, a saved include, a renamed mailbox or a deactivation."""
    user = await User.create(store, REQUIRE + 'fileinto "A";', ["A", "B"])
    await gateway.send(make_message(), user.address)
    first = await store.find_mailbox(user.name, "A")
    await store.update_mailbox(user.name, first.id, name="Old")
    await store.create_mailbox(user.name, "A")
    await gateway.send(make_message(), user.address)
    assert await user.count_messages() == {"Old": 1, "A": 1}
    await user.save(REQUIRE + 'include "part";')
    for mailbox in ("B", "Old"):
        await user.save(REQUIRE + f'fileinto "{mailbox}";', "part")
        await gateway.send(make_message(), user.address)
    await AccountScripts(store, user.name).deactivate()
    await gateway.send(make_message(), user.address)
    assert await user.count_messages() == {"Old": 2, "A": 1, "B": 1, "INBOX": 1}


async def test_mailboxes_have_their_imap_names(
    store: AsyncClient, gateway: FilteringGateway
) -> None:
    """Each mailbox gets one copy with its own flags, however many names the script has for it."""
    user = await User.create(store, mailboxes=["Cafe\u0301"])
    bin_ = await store.create_mailbox(user.name, "Bin", role=MailboxRole.TRASH)
    await user.save(
        REQUIRE
        + rf"""
        fileinto :flags ["\\Seen", "ToDo", "\\Recent"] "Café";
        fileinto :create :flags "\\Deleted" "inbox/New/Sub";
        fileinto :specialuse "\\Trash" "Nowhere";
        fileinto :mailboxid "{bin_.id}" "Elsewhere";
        if mailboxexists "Bin" {{ fileinto "inbox"; keep; }}
        """
    )
    assert await gateway.send(make_message(), user.address) == [DELIVERED]
    counts = {"Cafe\u0301": 1, "INBOX/New/Sub": 1, "Bin": 1, "INBOX": 1}
    assert await user.count_messages() == counts
    assert (await user.list_messages("Café"))[0].keywords == ["$seen", "todo"]
    assert (await user.list_messages())[0].keywords == []
    assert (await user.list_messages("INBOX/New/Sub"))[0].memberships[0].deleted
    assert (await store.find_mailbox(user.name, "INBOX/New")).subscribed
    inbox = await store.get_mailbox(user.name, "INBOX")
    assert parse_spellings(inbox.attributes) == {"todo": "ToDo"}
    assert await user.read_errors() == []


@pytest.mark.parametrize("body", [b"needle", LARGE_BODY], ids=["small", "large"])
async def test_edited_headers_and_redirects(
    store: AsyncClient, gateway: FilteringGateway, relay: RecordingRelay, body: bytes
) -> None:
    """An edit affects only the later actions of its own recipient, at any size of the message."""
    script = """if body :contains "needle" { fileinto "A"; }
        addheader "X-Tag" "1"; redirect :copy "dave@example.com"; keep;"""
    user, plain = await User.create(store, REQUIRE + script, ["A"]), await User.create(store)
    data = make_message(body=body)
    for _ in range(2):
        assert await gateway.send(data, user.address, plain.address) == [DELIVERED] * 2
    stored = f"Return-Path: <{SENDER}>\r\n".encode() + data
    assert await user.fetch("A") == await plain.fetch() == [stored]
    assert await user.fetch() == [b"X-Tag: 1\r\n" + stored]
    envelope, content = await relay.receive()
    assert (envelope.sender, envelope.recipient) == (SENDER, "dave@example.com")
    assert content.endswith(b"X-Tag: 1\r\n" + data)


async def test_spam_is_filed_before_the_user_script(
    store: AsyncClient, other: FilteringGateway
) -> None:
    """Marked mail goes to the mailbox with the use Junk, which is created if there is none."""
    new, old = await User.create(store), await User.create(store, "discard;")
    await store.create_mailbox(old.name, "Werbung", role=MailboxRole.JUNK)
    marks = ("X-Spam: Yes", "X-Spam-Flag: YES", "X-Spam-Status: Yes, score=9", "X-Spam-Status: No")
    sends = (other.send(make_message("", mark), new.address, old.address) for mark in marks)
    assert await asyncio.gather(*sends) == [[DELIVERED] * 2] * 4
    assert await new.count_messages() == {"Junk": 3, "INBOX": 1}
    assert (await store.get_mailbox(new.name, MailboxRole.JUNK)).subscribed
    assert await old.count_messages() == {"Werbung": 3}
    assert await new.read_errors() == []


async def test_global_scripts_surround_the_user_script(
    store: AsyncClient, shared_node: str, tmp_path: Path
) -> None:
    """The scripts run in the order before, user, after, for as long as the message is kept."""
    (tmp_path / "before").write_text(REQUIRE + 'include :global "tag";')
    (tmp_path / "tag.sieve").write_text(REQUIRE + 'addheader "X-Before" "1";')
    (tmp_path / "after").write_text(REQUIRE + 'fileinto :create "After";')
    sources = GlobalScriptSources([tmp_path / "before"], [tmp_path / "after"], tmp_path)
    script = 'if allof (exists "X-Before", header :is "Subject" "mine") { fileinto "Mine"; }'
    user = await User.create(store, REQUIRE + script, ["Mine"])
    options = FilterOptions(global_scripts=GlobalScripts(sources))
    async with run_filtering_gateway(shared_node, options) as gateway:
        for subject in ("mine", "other"):
            await gateway.send(make_message(subject=subject), user.address)
    assert await user.count_messages() == {"Mine": 1, "After": 1}


async def test_a_rejection_after_a_global_copy_notifies_the_sender(
    store: AsyncClient, shared_node: str, tmp_path: Path
) -> None:
    """An archive gets its copy, and does not turn the user's rejection into a silent discard."""
    (tmp_path / "before").write_text(REQUIRE + 'redirect :copy "archive@example.com";')
    options = FilterOptions("mx", GlobalScripts(GlobalScriptSources([tmp_path / "before"])))
    user, relay = await User.create(store, REQUIRE + 'ereject "no";'), RecordingRelay()
    async with run_filtering_gateway(shared_node, options, relay) as gateway:
        assert await gateway.send(make_message(), user.address) == [DELIVERED]
        assert (gateway.count("redirect"), gateway.count("reject")) == (1, 1)
        recipients = {(await relay.receive())[0].recipient for _ in range(2)}
    assert recipients == {"archive@example.com", SENDER}
    assert await user.count_messages() == {}


async def test_users_override_a_spam_script_that_runs_last(
    store: AsyncClient, shared_node: str, tmp_path: Path
) -> None:
    """As the manual says, `fileinto "INBOX"` overrides a script in sieve_after, unlike `keep`."""
    (tmp_path / "after").write_bytes(SPAM_SCRIPT)
    options = FilterOptions("mx", GlobalScripts(GlobalScriptSources(after=[tmp_path / "after"])))
    async with run_filtering_gateway(shared_node, options) as gateway:
        for script, mailbox in (('fileinto "INBOX";', "INBOX"), ("keep; stop;", "Junk")):
            user = await User.create(store, REQUIRE + script)
            await gateway.send(make_message("", "X-Spam: Yes"), user.address)
            assert await user.count_messages() == {mailbox: 1}


async def test_copies_of_a_large_message_share_one_upload(
    store: AsyncClient, gateway: FilteringGateway
) -> None:
    """Several messages of one write can refer to the same uploaded blob."""
    user = await User.create(store, REQUIRE + 'fileinto :copy "A";', ["A"])
    data = make_message(body=LARGE_BODY)
    assert await gateway.send(data, user.address) == [DELIVERED]
    (kept,), (filed,) = await user.fetch(), await user.fetch("A")
    assert kept == filed
    assert kept.endswith(data)


async def test_an_extension_selects_the_mailbox_of_keep(
    store: AsyncClient, gateway: FilteringGateway
) -> None:
    """A keep goes to the mailbox of the address extension, but fileinto "INBOX" does not."""
    script = 'if header :is "Subject" "urgent" { fileinto "INBOX"; }'
    user = await User.create(store, REQUIRE + script, ["Lists"])
    for subject in ("urgent", "other", "another"):
        await gateway.send(make_message(subject=subject), f"{user.name}+lists@example.org")
    assert await user.count_messages() == {"INBOX": 1, "Lists": 2}


@pytest.mark.parametrize(
    ("script", "cause"),
    [
        ('fileinto "Missing";', 'the mailbox "Missing" does not exist'),
        ('fileinto :create "a//b";', "empty hierarchy level"),
        ('fileinto "A"; reject "no";', "conflicts"),
        ("fileinto;", "fileinto"),
        ('redirect "dave@example.com";', "mail loop"),
    ],
)
async def test_a_failure_keeps_the_message(
    store: AsyncClient,
    gateway: FilteringGateway,
    caplog: pytest.LogCaptureFixture,
    script: str,
    cause: str,
) -> None:
    """The message is in the INBOX once, and the cause is in its header, the account and the log."""
    user = await User.create(store, REQUIRE + script, ["A"])
    data = make_message("", f"X-Sieve-Redirected-From: {user.address}")
    for _ in range(2):
        assert await gateway.send(data, user.address) == [DELIVERED]
    assert await user.count_messages() == {"INBOX": 1}
    (stored,), (error,) = await user.fetch(), await user.read_errors()
    assert cause in error
    assert b"\r\nX-Sieve-Error: main: " in stored.removesuffix(data)
    assert caplog.text.count(error) == 1
    assert user.name not in error  # The log must identify an account only by its hash.


async def test_a_fault_of_the_interpreter_keeps_the_message(
    store: AsyncClient, gateway: FilteringGateway, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An unexpected exception neither defers the message nor loses it."""
    monkeypatch.setattr(evaluation, "run", lambda *_: 1 / 0)
    user = await User.create(store, "discard;")
    assert await gateway.send(make_message(), user.address) == [DELIVERED]
    assert await user.count_messages() == {"INBOX": 1}
    assert "internal error" in (await user.read_errors())[0]


async def test_an_unreadable_script_defers(
    store: AsyncClient, gateway: FilteringGateway, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A message is not delivered unfiltered because the store failed to return the script."""

    async def fail(*_: object, **__: object) -> None:
        raise errors.UnavailableError("down")

    user, plain = await User.create(store, "discard;"), await User.create(store)
    monkeypatch.setattr(AsyncClient, "get_documents", fail)
    replies = await gateway.send(make_message(), user.address, plain.address)
    assert [reply[:3] for reply in replies] == ["451", "250"]
    assert await user.count_messages() == {}


@pytest.mark.parametrize("script", ["", "keep;"])
async def test_a_reused_upload_id_is_not_taken_for_a_delivery(
    store: AsyncClient, gateway: FilteringGateway, monkeypatch: pytest.MonkeyPatch, script: str
) -> None:
    """Only the request id of the delivery itself proves that an earlier attempt succeeded."""

    async def fail(*_: object, **__: object) -> None:
        raise errors.RequestIdReusedError("other content")

    user = await User.create(store, script)
    monkeypatch.setattr(AsyncClient, "upload", fail)
    assert (await gateway.send(make_message(body=LARGE_BODY), user.address))[0].startswith("451")


OUTCOMES = {
    "keep;": (DELIVERED, {"INBOX": 1}),
    'fileinto :create "A"; keep;': (DELIVERED, {"A": 1, "INBOX": 1}),
    "discard;": (DELIVERED, {}),
    'ereject "no";': (REFUSED, {}),
}


@pytest.mark.parametrize("first", OUTCOMES)
async def test_a_retry_has_the_outcome_of_the_first_attempt(
    store: AsyncClient, gateway: FilteringGateway, other: FilteringGateway, first: str
) -> None:
    """Another gateway repeats the reply and has no effect, whatever the script has become."""
    user, data = await User.create(store, REQUIRE + first), make_message()
    reply, counts = OUTCOMES[first]
    assert await gateway.send(data, user.address) == [reply]
    for script in (*OUTCOMES, 'redirect "dave@example.com";'):
        await user.save(REQUIRE + script)
        assert await other.send(data, user.address) == [reply], script
    await AccountScripts(store, user.name).deactivate()
    await AccountScripts(store, user.name).delete("main")
    assert await gateway.send(data, user.address) == [reply]
    assert await user.count_messages() == counts
    assert len(await store.list_mailboxes(user.name)) == max(len(counts), 1)
    assert other.count("redirect") == 0


async def test_rejections(
    store: AsyncClient, gateway: FilteringGateway, relay: RecordingRelay
) -> None:
    """A refusal concerns one recipient. A member of an alias sends a notification instead."""
    user = await User.create(store, REQUIRE + 'ereject "Zu groß\r\n250 für mich";')
    plain = await User.create(store)
    replies = await gateway.send(make_message(), user.address, plain.address)
    assert replies == ["550 5.7.1 Zu gross 250 fur mich", DELIVERED]
    await store.set_alias("team@example.org", [user.name, plain.name])
    assert await gateway.send(make_message(), "team@example.org") == [DELIVERED]
    await user.save(REQUIRE + 'reject "no";')
    assert await gateway.send(make_message(), user.address) == [DELIVERED]
    for _ in range(2):
        envelope, content = await relay.receive()
        assert (envelope.sender, envelope.recipient) == ("", SENDER)
        assert b"disposition-notification" in content
    assert (await user.count_messages(), await plain.count_messages()) == ({}, {"INBOX": 2})


async def test_concurrent_deliveries_remember_once(
    store: AsyncClient, gateway: FilteringGateway, other: FilteringGateway, relay: RecordingRelay
) -> None:
    """Two gateways send one vacation reply, and only one message is not a duplicate."""
    script = 'vacation "away"; if duplicate :uniqueid "x" { fileinto "Again"; }'
    for source, counts in (('vacation "away";', {"INBOX": 6}), (script, {"INBOX": 1, "Again": 5})):
        user = await User.create(store, REQUIRE + source, ["Again"])
        before = gateway.count("vacation") + other.count("vacation")
        sends = (
            each.send(make_message(user.address), user.address) for each in [gateway, other] * 3
        )
        assert await asyncio.gather(*sends) == [[DELIVERED]] * 6
        assert await user.count_messages() == counts
        assert gateway.count("vacation") + other.count("vacation") == before + 1
        assert (await relay.receive())[0].recipient == SENDER


@pytest.mark.parametrize(
    ("script", "collection", "reply", "counts"),
    [
        ('vacation "away";', "sieve/vacation", DELIVERED, {"INBOX": 1}),
        ('redirect "dave@example.com";', "queue/smtp", DELIVERED, {"INBOX": 1}),
        ("if duplicate { discard; }", "sieve/duplicate", DELIVERED, {"INBOX": 1}),
        ('fileinto "Missing";', "sieve", DELIVERED, {"INBOX": 1}),
        ('ereject "no";', "sieve/rejected", REFUSED, {}),
    ],
)
async def test_a_full_collection_loses_no_mail(
    store: AsyncClient,
    gateway: FilteringGateway,
    monkeypatch: pytest.MonkeyPatch,
    script: str,
    collection: str,
    reply: str,
    counts: dict[str, int],
) -> None:
    """Only the action that needs the collection fails, and a retry gets the same reply."""
    user, write = await User.create(store, REQUIRE + script), AsyncClient._write

    async def limit(client: AsyncClient, request: Any, args: Any) -> Any:
        changes = getattr(request, "document_changes", None) or getattr(request, "changes", ())
        if any(each.name.startswith(f"{collection}/") for each in changes):
            raise errors.LimitReachedError("full", metadata={"collection": collection})
        return await write(client, request, args)

    monkeypatch.setattr(AsyncClient, "_write", limit)
    data = make_message(user.address)
    for _ in range(2):
        assert await gateway.send(data, user.address) == [reply]
    assert await user.count_messages() == counts
    assert all(b"X-Sieve-Error" in each for each in await user.fetch())
    # A refusal that was not remembered must not look like a delivery to the next retry.
    monkeypatch.undo()
    await user.save("keep;")
    assert await gateway.send(data, user.address) == [DELIVERED]
    assert await user.count_messages() == {"INBOX": 1}


async def test_a_full_account_defers_all_actions(
    store: AsyncClient, gateway: FilteringGateway
) -> None:
    """Nothing is sent or remembered for a message that could not be stored."""
    user = await User.create(store, REQUIRE + 'vacation "away"; redirect :copy "d@example.com";')
    await store.update_account(user.name, max_bytes=10)
    assert (await gateway.send(make_message(user.address), user.address))[0].startswith("452")
    account = await store.get_account(user.name, consistency=Consistency.LINEARIZABLE)
    assert set(account.document_collections) == {"sieve", "sieve/scripts"}


async def test_each_action_is_logged(
    store: AsyncClient, other: FilteringGateway, caplog: pytest.LogCaptureFixture
) -> None:
    """A line names the action and the MTA's queue id. Mail that no script touched has no line."""
    user = await User.create(store, REQUIRE + 'fileinto :copy "A";', ["A"])
    plain, data = await User.create(store), make_message()
    with caplog.at_level(logging.INFO, "mailraft.gateway.filtering"):
        await other.send(data, user.address, plain.address)
    lines = [vars(each) for each in caplog.records if each.message == "sieve action"]
    assert [(each["account"], each["action"], each["detail"]) for each in lines] == [
        (user.name, "fileinto", "A"),
        (user.name, "keep", "INBOX"),
    ]
    assert f"id {lines[0]['queue_id']};".encode() in data


async def test_a_dry_run_writes_nothing(store: AsyncClient) -> None:
    """The actions of the active script are returned, and the account does not change."""
    user = await User.create(store, REQUIRE + 'if not duplicate { fileinto :create "New"; }')
    before = await store.get_account(user.name)
    dry_run = await evaluate_message(store, user.name, make_message(), SENDER, user.address)
    assert {type(each) for each in dry_run.result.actions} == {Store, MarkDuplicate}
    assert dry_run.missing_mailboxes == [Store("New", create=True)]
    assert await store.get_account(user.name) == before


@pytest.mark.slow
async def test_global_scripts_work_before_the_upgrade_is_finalized(tmp_path: Path) -> None:
    """Without documents, mail is filed, discarded and refused, and a redirect keeps it."""
    script = tmp_path / "global.sieve"
    script.write_text(
        REQUIRE
        + """if header :is "Subject" "discard" { discard; }
        if header :is "Subject" "refuse" { ereject "no"; }
        if header :is "Subject" "redirect" { redirect "dave@example.com"; }"""
    )
    scripts = GlobalScripts(GlobalScriptSources([script], spam_to_junk=True))
    async with (
        run_single_node(tmp_path / "node", feature_level=3) as node,
        run_filtering_gateway(node, FilterOptions("mx", scripts), RecordingRelay()) as gateway,
    ):
        user = await User.create(gateway.client)
        for subject in ("discard", "redirect", "refuse", "spam"):
            data = make_message("", "X-Spam: Yes", subject=subject)
            for _ in range(2):
                reply = REFUSED if subject == "refuse" else DELIVERED
                assert await gateway.send(data, user.address) == [reply]
        assert await user.count_messages() == {"INBOX": 1, "Junk": 1}
        assert b"finalize" in (await user.fetch())[0]
