"""Tests of applying a script to stored mail. All tests share one node."""

import itertools
from contextlib import aclosing

import pytest
import pytest_asyncio

from filtered_mail import User, make_message, run_filtering_gateway
from imap_gateway import run_single_node
from mailraft.client import AsyncClient, NewMessage
from mailraft.gateway.filtering import stored_changes, stored_mail
from mailraft.gateway.filtering.stored_mail import StoredMailFilter
from mailraft.sieve import compile_script

pytestmark = pytest.mark.asyncio(loop_scope="module")

REQUIRE = """require ["fileinto", "mailbox", "imap4flags", "copy", "body", "reject", "vacation",
    "enotify", "duplicate", "envelope", "editheader"];"""


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def node(tmp_path_factory):
    """Yield the address of a node, and a client of it."""
    async with (
        run_single_node(tmp_path_factory.mktemp("node")) as address,
        AsyncClient(address, insecure=True) as store,
    ):
        yield address, store


async def create_user(node, *subjects, keywords=(), body=b"text"):
    """Return a user with the mailboxes A and B, and one message in the INBOX for each subject."""
    user = await User.create(node[1], mailboxes=["A", "B"])
    messages = [NewMessage(make_message(subject=each, body=body), keywords) for each in subjects]
    await node[1].append(user.name, messages)
    return user


async def run_script(user, source, mailbox="INBOX", **options):
    """Filter a mailbox, and return the changes."""
    store, script = user.store, compile_script(REQUIRE + source)
    account, mailboxes = await store.get_account(user.name), await store.list_mailboxes(user.name)
    stored = StoredMailFilter(store, account, mailboxes, mailbox, script, **options)
    async with aclosing(stored.run()) as pages:
        return [change async for page in pages for change in page]


async def list_keywords(user, path):
    """Return the keywords of each message in a mailbox."""
    return [list(each.keywords) for each in await user.list_messages(path)]


@pytest.mark.slow
async def test_an_interrupted_run_can_be_repeated(node, monkeypatch):
    """Wherever a run stops, the next one completes it without losing or doubling a message."""
    script = """fileinto :copy :flags "a" "A";
        if header :is "subject" "move" { fileinto :create :flags "\\\\Flagged" "New"; }
        elsif header :is "subject" "other" { fileinto "B"; } else { setflag "kept"; }"""
    monkeypatch.setattr(stored_mail, "PAGE_SIZE", 2)
    write_once = stored_changes.write_once
    for writes in itertools.count():
        user = await create_user(node, "move", "other", "stay", keywords=["$seen"])
        calls = itertools.count()

        async def interrupt(*args, calls=calls, writes=writes, **options):
            if next(calls) == writes:
                raise InterruptedError
            return await write_once(*args, **options)

        monkeypatch.setattr(stored_changes, "write_once", interrupt)
        try:
            await run_script(user, script)
        except InterruptedError:
            is_last = False
        else:
            is_last = True
        monkeypatch.setattr(stored_changes, "write_once", write_once)
        await run_script(user, script)
        assert await list_keywords(user, "A") == [["$seen", "a"]] * 3
        assert await list_keywords(user, "New") == [["$flagged", "$seen"]]
        assert await list_keywords(user, "INBOX") == [["$seen", "kept"]]
        assert await list_keywords(user, "B") == [["$seen"]]
        if is_last:
            break
    assert writes > 4


@pytest.mark.parametrize(
    "script",
    [
        'redirect "a@example.com";',
        'redirect "a@example.com"; discard;',
        'reject "no";',
        'vacation "away"; notify "mailto:a@example.com";',
        'fileinto "Missing";',
        'discard; redirect "a@example.com"; reject "conflict";',
        'addflag "\\\\Deleted"; addheader "X-A" "b";',
    ],
)
async def test_a_message_stays_unless_it_is_filed_or_discarded(node, script):
    """No mail is queued, and an action that is not executed never removes or changes a message."""
    user = await create_user(node, "hello")
    before = await node[1].get_account(user.name)
    [change] = await run_script(user, script, allows_discard=True)
    assert change.errors or change.ignored_actions
    assert await node[1].get_account(user.name) == before


async def test_discard_is_executed_only_on_request(node):
    """Neither a dry run nor a run without the option expunges, and a dry run creates nothing."""
    user = await create_user(node, "drop", "move")
    script = 'if header :is "subject" "drop" { discard; } else { fileinto :create "New"; }'
    before = await node[1].get_account(user.name)
    changes = await run_script(user, script, allows_discard=True, dry_run=True)
    assert (changes[0].is_discarded, changes[1].move_to.path) == (True, "New")
    assert await node[1].get_account(user.name) == before
    await run_script(user, script)
    assert await user.count_messages() == {"INBOX": 1, "New": 1}
    await run_script(user, script, allows_discard=True)
    assert await user.count_messages() == {"New": 1}


async def test_keep_refers_to_the_filtered_mailbox(node):
    """A script sees the flags and the end of a large body, and can file back into the INBOX."""
    body = b"x" * 78 + b"\r\n"
    user = await create_user(node, "1", keywords=["old"], body=body * 3_000 + b"needle")
    await run_script(user, 'if allof (hasflag "old", body :contains "needle") { fileinto "A"; }')
    await run_script(user, "keep;", "A")
    assert await user.count_messages() == {"A": 1}
    await run_script(user, 'fileinto "B"; fileinto "Missing";', "A")
    assert await user.count_messages() == {"A": 1, "B": 1}
    await run_script(user, 'fileinto "inbox";', "A")
    assert await user.count_messages() == {"INBOX": 1, "B": 1}


async def test_a_delivered_message_is_not_its_own_duplicate(node):
    """The script that filtered a message at delivery neither discards nor copies it again."""
    script = 'if duplicate { discard; stop; } fileinto :copy "A";'
    user = await User.create(node[1], REQUIRE + script, ["A"])
    async with run_filtering_gateway(node[0]) as gateway:
        await gateway.send(make_message(), user.address)
    await run_script(user, script, allows_discard=True)
    assert await user.count_messages() == {"INBOX": 1, "A": 1}


async def test_a_move_reuses_the_copy_of_an_earlier_run(node):
    """A run that could only copy a message is completed without a duplicate or a lost flag."""
    user = await create_user(node, "hello")
    script = 'fileinto "Missing"; fileinto "B";'
    await run_script(user, script)
    await run_script(user, 'addflag "later";')
    await node[1].create_mailbox(user.name, "Missing")
    await run_script(user, script)
    assert await user.count_messages() == {"Missing": 1, "B": 1}
    assert await list_keywords(user, "B") == [["later"]]


async def test_a_move_keeps_a_message_with_another_body(node):
    """A message with the same header and size does not replace the one that is moved."""
    user = await User.create(node[1], mailboxes=["A"])
    for body in (b"one", b"two"):
        await node[1].append(user.name, [b"Message-ID: <1@example.org>\r\n\r\n" + body])
        await run_script(user, 'fileinto "A";')
    assert await user.count_messages() == {"A": 2}
