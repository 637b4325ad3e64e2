"""A rename and a restore keep every field of an account and of its contents.

The fields come from the protobuf descriptors. A new one must have a value in the sample and survive
each operation, unless NOT_COPIED says why it does not.
"""

import time
from contextlib import asynccontextmanager
from datetime import UTC, datetime

import grpc
import pytest

from golden_samples import build_value
from mailraft.accounts.renaming.account import rename_account
from mailraft.client import MailboxRole, NewMessage, PutDocument
from mailraft.client.ids import request_ids
from mailraft.cluster.backup.create import create
from mailraft.cluster.backup.format.store import DirectoryStore
from mailraft.cluster.backup.node_client import BackupNodeClient
from mailraft.cluster.backup.restoring.restore import (
    RestoreTarget,
    restore_account,
    restore_cluster,
)
from mailraft.node.mailstore.queries import queries
from mailraft.node.services.accounts import accounts, mailboxes
from mailraft.v1 import (
    account_pb2,
    account_pb2_grpc,
    common_pb2,
    mailbox_pb2,
    mailbox_pb2_grpc,
    message_pb2,
    rights_pb2,
)
from mailraft.wire import tokens
from mailraft.wire.credentials import Insecure
from site_builder import InProcessSite

HASH = "{SSHA}sgbW9fZo06qDRCKMbO0niHiwm6W3byVD"
MAIL = b"Message-ID: <a@example.org>\r\nSubject: Report\r\n\r\nThe text.\r\n"
DOCUMENT = "crm/note"
# These messages are compared as a whole, because the store computes them from the raw message.
OPAQUE = {"Derived", "ImapSummary"}

# Each reason lists the fields that an operation need not keep.
NOT_COPIED = {
    "The copy is a new object.": """
        Account.account_id Account.incarnation Account.created_time_ms
        Account.predecessor_deleted_time_ms Account.recovered_time_ms AccountRecord.restore_epoch
        AccountRecord.creation_index AccountRecord.created_ms AccountRecord.next_mailbox
        Password.created_time_ms
        Alias.created_time_ms Document.modified_time_ms Grant.grantee.incarnation
    """,
    "Versions count the changes of the copy.": """
        Account.etag Account.highest_modseq Account.documents_etag AccountRecord.modseq
        AccountRecord.object_modseq AccountRecord.trimmed_modseq Mailbox.etag Mailbox.highest_modseq
        Mailbox.created_modseq MailboxRecord.highest_modseq MailboxRecord.created_modseq
        MailboxRecord.object_modseq Message.created_modseq Message.modseq Membership.modseq
        Document.etag Alias.etag
    """,
    "Messages are appended again, under a new UIDVALIDITY.": """
        AccountRecord.last_uid_validity AccountRecord.next_message
        AccountRecord.highest_merged_thread Mailbox.uid_validity Mailbox.uid_next
        MailboxRecord.uid_validity MailboxRecord.uid_next Message.id Message.blob_id
        Message.thread_id Message.original_id Message.original_thread_id Membership.uid_validity
        Membership.saved_time_ms
    """,
    "The operation adds documents of its own.": "Account.documents Account.document_collections",
    "They track the maintenance of the original, and its expunged mail.": """
        AccountRecord.trim_due_ms AccountRecord.doomed_mailboxes AccountRecord.kept_bytes
        AccountRecord.kept_messages AccountRecord.frozen_until_ms MailboxRecord.retention_due_ms
        MailboxRecord.role_changed_ms
    """,
    "They are computed for a request, and not stored.": """
        Mailbox.my_rights Mailbox.parent_path Message.header Message.crlf_size_bytes
        Message.imap_summary
    """,
    "Its fields are compared one by one.": "Message.memberships",
    "Only a grant for the whole account can have all other fields.": "Grant.mailbox_id",
}
NOT_UNDELETED = {
    "The restore of one account grants no rights, because they may have been revoked since.": """
        Account.grants Grant.grantee.kind Grant.grantee.name Grant.rights Grant.send_as
        Grant.unlisted
    """,
}


def list_values(message, prefix=""):
    """Yield the path of each field, its value, and whether that differs from the default."""
    present = {field.name for field, _ in message.ListFields()}
    for field in message.DESCRIPTOR.fields:
        path = f"{prefix or message.DESCRIPTOR.name}.{field.name}"
        value = getattr(message, field.name)
        if field.message_type and not field.is_repeated and field.message_type.name not in OPAQUE:
            yield from list_values(value, path)
        else:
            yield path, value, field.name in present


def fill(message, name):
    """Give a field, and each field below it, a value that differs from the default."""
    field = message.DESCRIPTOR.fields_by_name[name]
    if field.message_type is None and field.is_repeated:
        getattr(message, name).append(build_value(field))
    elif field.message_type is None:
        setattr(message, name, build_value(field))
    elif field.message_type.GetOptions().map_entry:
        key, value = map(build_value, field.message_type.fields)
        getattr(message, name)[key] = value
    else:
        child = getattr(message, name).add() if field.is_repeated else getattr(message, name)
        for each in field.message_type.fields:
            fill(child, each.name)


def build_update(kind, paths, **chosen):
    """Return a message with all fields that an update can name, and the mask of the update."""
    message = kind(**chosen)
    names = sorted({each.partition(".")[0] for each in paths})
    for name in names:
        if name not in chosen:
            fill(message, name)
    return message, {"paths": names}


async def create_sample(site):
    """Create the account anna, in which every field that can be written has a value."""
    mail = site.connect()
    await mail.create_account("anna")
    parent = await mail.create_mailbox("anna", "Work")
    box = await mail.create_mailbox("anna", "Draft")
    account, account_mask = build_update(account_pb2.Account, accounts._UPDATABLE_FIELDS)
    mailbox, mailbox_mask = build_update(
        mailbox_pb2.Mailbox,
        mailboxes._UPDATABLE_FIELDS,
        id=box.id,
        parent_id=parent.id,
        role=common_pb2.MAILBOX_ROLE_ARCHIVE,
    )
    async with grpc.aio.insecure_channel(site.addresses["node"]) as channel:
        await account_pb2_grpc.AccountServiceStub(channel).UpdateAccount(
            account_pb2.UpdateAccountRequest(
                account_id="anna",
                request_id=request_ids.next(),
                account=account,
                update_mask=account_mask,
            )
        )
        await mailbox_pb2_grpc.MailboxServiceStub(channel).UpdateMailbox(
            mailbox_pb2.UpdateMailboxRequest(
                account_id="anna",
                request_id=request_ids.next(),
                mailbox=mailbox,
                update_mask=mailbox_mask,
            )
        )
    received = datetime(2026, 1, 2, tzinfo=UTC)
    await mail.append("anna", [NewMessage(MAIL, ["todo"], received, deleted=True)], box.id)
    later_ms = int(time.time() * 1000) + 86_400_000
    note = PutDocument(DOCUMENT, b"text", expire_time_ms=later_ms + 1, due_time_ms=later_ms)
    await mail.write_documents("anna", [note])
    bob = await mail.create_account("bob")
    grantee = {"kind": "GRANTEE_KIND_ACCOUNT", "name": "bob", "incarnation": bob.incarnation}
    grant = rights_pb2.Grant(grantee=grantee, rights="lr", send_as=True, unlisted=True)
    await mail.set_rights("anna", [grant])
    await mail.set_alias("info", ["bob"])
    await mail.set_password("anna", HASH, name="phone")
    await mail.record_login("anna", 5)
    await mail.disable_account("anna")


async def read_sample(site, name):
    """Return the value of each field by its path, and the paths of those that are not empty."""
    mail = site.connect()
    mailbox = await mail.get_mailbox(name, MailboxRole.ARCHIVE, thread_counts=True)
    [message] = [each async for each in mail.iter_messages(name, mailbox.id)]
    message = await mail.get_message(name, message.id, view=message_pb2.MESSAGE_VIEW_FULL)
    view = site.running[1].replica_for_account(name).view
    objects = [
        await mail.get_account(name),
        queries.get_account(view, name),
        mailbox,
        queries.get_mailbox(view, name, tokens.parse_mailbox_id(mailbox.id)),
        message,
        *message.memberships,
        (await mail.get_documents(name, [DOCUMENT]))[DOCUMENT],
        *await mail.list_rights(name),
        *await mail.list_passwords(name),
        await mail.get_alias("info"),
    ]
    fields = [field for each in objects for field in list_values(each)]
    values = {path: value for path, value, _ in fields}
    # A copy has other mailbox IDs, which must lead to the same names.
    names = {each.id: each.name for each in await mail.list_mailboxes(name)}
    for path in ("Mailbox.id", "Mailbox.parent_id", "Membership.mailbox_id"):
        values[path] = names[values[path]]
    for path in ("MailboxRecord.mailbox", "MailboxRecord.parent"):
        values[path] = names[tokens.format_mailbox_id(values[path])]
    return values, {path for path, _, is_present in fields if is_present}


@asynccontextmanager
async def connect_for_restore(site):
    """Yield the clients through which a site is backed up and restored."""
    mail = site.connect()
    async with BackupNodeClient(await mail.cluster_map(), Insecure()) as nodes:
        yield RestoreTarget(mail, nodes)


async def rename(site, _directory):
    """Rename the sample, and return the fields of the new account."""
    await rename_account(site.connect(), "anna", "amy")
    return await read_sample(site, "amy")


async def restore_deleted_account(site, directory):
    """Back up and delete the sample, and return its fields after a restore."""
    store = DirectoryStore(directory / "store", create=True)
    async with connect_for_restore(site) as target:
        await create(target.nodes, store)
        await target.client.delete_account("anna", force=True)
        await restore_account(store, site.map.cluster_id, target, "anna")
    return await read_sample(site, "anna")


async def restore_into_new_cluster(site, directory):
    """Back up the cluster, and return the fields of the sample in a restored one."""
    store = DirectoryStore(directory / "store", create=True)
    async with connect_for_restore(site) as source:
        await create(source.nodes, store)
    async with InProcessSite(directory / "new") as new, connect_for_restore(new) as target:
        await restore_cluster(store, site.map.cluster_id, target)
        return await read_sample(new, "anna")


@pytest.mark.parametrize("operation", [rename, restore_deleted_account, restore_into_new_cluster])
async def test_every_field_is_copied(tmp_path, operation):
    """An empty field proves nothing, so each one must also have a value before the operation."""
    async with InProcessSite(tmp_path / "old") as site:
        await create_sample(site)
        before, present = await read_sample(site, "anna")
        after, _ = await operation(site, tmp_path)
    reasons = NOT_COPIED | (NOT_UNDELETED if operation is restore_deleted_account else {})
    exempt = set(" ".join(reasons.values()).split())
    assert exempt <= before.keys()
    required = before.keys() - exempt
    assert not required - present, "give these fields a value in create_sample"
    dropped = {path for path in required if after.get(path) != before[path]}
    assert not dropped, f"{operation.__name__} does not keep these fields"
