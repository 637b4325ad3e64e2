"""The causes that the feed reports for Sieve, imports, restores and transfers between accounts."""

from contextlib import asynccontextmanager

import grpc
import pytest
from tests.unit.migrate.test_mailfiles import SilentProgress
from tests.unit.migrate.test_reading import MAX

from filtered_mail import DELIVERED, make_message, run_filtering_gateway
from mailraft.accounts.scripts.store import AccountScripts
from mailraft.client import ChangeCause, ChangeKind
from mailraft.cluster.backup.create import create
from mailraft.cluster.backup.format.store import DirectoryStore
from mailraft.cluster.backup.node_client import BackupNodeClient
from mailraft.cluster.backup.restoring.restore import RestoreTarget, restore_account
from mailraft.gateway.filtering.stored_mail import StoredMailFilter
from mailraft.migrate.imports.importer import Importer
from mailraft.migrate.imports.state import ImportState, choose_state_path
from mailraft.migrate.sources.reading import FileSource
from mailraft.sieve import compile_script
from mailraft.v1.feed_pb2 import WatchFeedRangeRequest
from mailraft.v1.feed_pb2_grpc import FeedServiceStub
from mailraft.wire.credentials import Insecure
from mailraft.wire.slots import SLOTS
from shared_mailboxes import MAIL, TEAM

REQUIRE = 'require ["fileinto", "mailbox", "copy", "imap4flags"];'
MARKER = "marker"


@asynccontextmanager
async def record_causes(mail):
    """Yield a list that receives the account, kind and cause of each message event of the block."""
    recorded = []
    cluster_map = await mail.cluster_map()
    # The embedded node has no router to serve WatchFeed.
    request = WatchFeedRangeRequest(shard=cluster_map.shards[0].id, last_slot=SLOTS - 1)
    async with grpc.aio.insecure_channel(cluster_map.nodes[0].address) as channel:
        responses = aiter(FeedServiceStub(channel).WatchFeedRange(request, timeout=60))
        await anext(responses)
        yield recorded
        # The cluster has one shard, so the events of this account follow all others.
        await mail.create_account(MARKER)
        async for response in responses:
            for event in response.events:
                if event.account_id == MARKER:
                    return
                if event.message_id:
                    kind = ChangeKind(event.kind)
                    cause = ChangeCause(event.cause)
                    recorded.append(f"{event.account_id} {kind.name} {cause.name}")


@pytest.mark.parametrize(
    ("script", "owners"),
    [
        ('fileinto :create "Lists"; keep;', ["bob", "bob"]),
        (r'fileinto :create :flags "\\Draft" "Drafts";', ["bob"]),
        (f'fileinto "{TEAM}";', ["alice"]),
    ],
)
async def test_mail_filed_by_sieve_is_delivered(node, users, script, owners):
    """Each copy is new mail, whatever its mailbox and its flags are."""
    await users.grant("lri")
    await AccountScripts(users.mail, "bob").put("main", (REQUIRE + script).encode(), activate=True)
    async with run_filtering_gateway(node) as gateway, record_causes(users.mail) as causes:
        assert await gateway.send(make_message(), "bob@example.org") == [DELIVERED]
    assert causes == [f"{each} CREATED DELIVERED" for each in owners]


@pytest.mark.parametrize(
    ("action", "expected"),
    [
        ("fileinto :copy", ["alice CREATED COPIED"]),
        ("fileinto", ["alice CREATED MOVED", "bob DESTROYED EXPUNGED"]),
    ],
)
async def test_stored_mail_filed_by_sieve_is_copied_or_moved(users, action, expected):
    """Filing stored mail into another account has the same causes as COPY and MOVE."""
    await users.grant("lri")
    await users.mail.append("bob", [make_message()])
    account = await users.mail.get_account("bob")
    mailboxes = await users.mail.list_mailboxes("bob")
    script = compile_script(f'{REQUIRE} {action} "{TEAM}";')
    async with record_causes(users.mail) as causes:
        async for page in StoredMailFilter(users.mail, account, mailboxes, "INBOX", script).run():
            assert not any(each.errors for each in page)
    assert causes == expected


@pytest.mark.parametrize(
    ("command", "expected"),
    [
        ("COPY", ["bob CREATED COPIED"]),
        ("MOVE", ["bob CREATED MOVED", "alice DESTROYED EXPUNGED"]),
    ],
)
async def test_an_imap_transfer_between_accounts_is_copied_or_moved(users, command, expected):
    """The feed reports the user's command, although the gateway appends the message."""
    await users.grant("lrte")
    await users.bob.ok(f"SELECT {TEAM}")
    async with record_causes(users.mail) as causes:
        await users.bob.ok(f"{command} 1 INBOX")
    assert causes == expected


async def test_mail_from_an_mbox_is_imported(users, tmp_path):
    """A consumer can tell a migration from new mail."""
    source = tmp_path / "old.mbox"
    source.write_bytes(b"From carol Wed Jul  4 08:30:00 2007\nSubject: old\n\ntext\n")
    files = FileSource(source, MAX)
    with ImportState.open(choose_state_path(source, "bob"), "bob") as state:
        async with record_causes(users.mail) as causes:
            await Importer(users.mail, "bob", files, state, "", SilentProgress()).run()
    assert causes == ["bob CREATED IMPORTED"]


@pytest.mark.parametrize("is_account_deleted", [False, True])
async def test_mail_from_a_backup_is_restored(users, tmp_path, is_account_deleted):
    """The restore of one mailbox has the same cause as that of a whole account."""
    mail = users.mail
    [stored] = await mail.append("bob", [MAIL])
    store = DirectoryStore(tmp_path / "backups", create=True)
    async with BackupNodeClient(await mail.cluster_map(), Insecure()) as nodes:
        await create(nodes, store)
        await mail.expunge_messages("bob", [stored.message_id])
        if is_account_deleted:
            await mail.delete_account("bob")
        options = {} if is_account_deleted else {"mailbox": "INBOX"}
        target = RestoreTarget(mail, nodes)
        async with record_causes(mail) as causes:
            await restore_account(store, nodes.map.cluster_id, target, "bob", **options)
    assert causes == ["bob CREATED RESTORED"]
