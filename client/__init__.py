"""The Python API of mailraft: AsyncClient for asyncio, and Client for threads and gevent.

    async with AsyncClient("127.0.0.1:7400", certs=".mailraft/certs") as mail:
        await mail.create_account("alice")
        receipt = await mail.deliver(raw_bytes, to=["alice"])
        page = await mail.list_messages("alice", "INBOX", page_size=50)
        body = await mail.fetch_body("alice", page.messages[0].id)

`errors` has one exception class for each error reason of the store. LevelNotMetError and
IntegrityError are raised by the client itself. Accounts, mailboxes and messages are returned as the
protobuf messages of mailraft.v1.
"""

from mailraft.client.aio.client import AsyncClient
from mailraft.client.composing import ComposeArgs, SendingState
from mailraft.client.documents import (
    CheckDocument,
    DeleteDocument,
    DocumentChange,
    PutDocument,
    UpdateDocument,
)
from mailraft.client.failures import IntegrityError, LevelNotMetError
from mailraft.client.feed import ChangeCause, ChangeKind
from mailraft.client.ids import id_of_mail
from mailraft.client.incarnations import get_incarnation
from mailraft.client.options import (
    Ack,
    Consistency,
    ListArgs,
    MailboxRole,
    MessageOrder,
    MessageView,
    ObjectType,
    QueryArgs,
    ReadArgs,
    SearchArgs,
    WriteArgs,
)
from mailraft.client.results import NewMessage, Page, Receipt, Recipient, RecipientReceipt
from mailraft.client.session import Session
from mailraft.client.sync.client import Client
from mailraft.client.watching import WatchList
from mailraft.wire import errors
from mailraft.wire.errors import MailraftError

__all__ = [
    "Ack",
    "AsyncClient",
    "ChangeCause",
    "ChangeKind",
    "CheckDocument",
    "Client",
    "ComposeArgs",
    "Consistency",
    "DeleteDocument",
    "DocumentChange",
    "IntegrityError",
    "LevelNotMetError",
    "ListArgs",
    "MailboxRole",
    "MailraftError",
    "MessageOrder",
    "MessageView",
    "NewMessage",
    "ObjectType",
    "Page",
    "PutDocument",
    "QueryArgs",
    "ReadArgs",
    "Receipt",
    "Recipient",
    "RecipientReceipt",
    "SearchArgs",
    "SendingState",
    "Session",
    "UpdateDocument",
    "WatchList",
    "WriteArgs",
    "errors",
    "get_incarnation",
    "id_of_mail",
]
