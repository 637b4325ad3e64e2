"""A store that accepts submissions, but whose queue nobody processes."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

from imap_gateway import run_single_node
from mailraft.accounts.addresses.resolver import AddressResolver
from mailraft.accounts.domains.table import Domains
from mailraft.accounts.queue.entries import now_ms
from mailraft.accounts.submissions import cancellation, drafts, status, suppression_calls
from mailraft.accounts.submissions.acceptance import Submitter
from mailraft.client import AsyncClient, SendingState
from mailraft.client.ids import request_ids
from mailraft.v1 import submission_pb2 as pb
from mailraft.v1.document_pb2 import Document
from mailraft.wire.documents import is_queued_mail

ANN = "ann@example.org"
BOB = "bob@example.org"
RAW = b"To: zoe@remote.test\nBcc: hidden@remote.test\nSubject: Hi\n\nHello.\n"
FIELDS = {"to": [{"email": "zoe@remote.test"}], "text": "Hello."}
TOMORROW_MS = now_ms() + 86_400_000


def build_request(**values: Any) -> pb.SendMessageRequest:
    """Return a request of Ann with a new ID, which sends RAW unless it has another source."""
    if values.keys().isdisjoint(("fields", "draft_id", "blob_id")):
        values.setdefault("raw", RAW)
    return pb.SendMessageRequest(**{"account_id": ANN, "request_id": request_ids.next(), **values})


def list_states(submission: pb.Submission) -> list[str]:
    """Return the name of each recipient's state."""
    return [SendingState(each.state).name for each in submission.recipients]


class SendingSite:
    """Makes the calls of SubmissionService, by default in the account of Ann."""

    def __init__(self, client: AsyncClient) -> None:
        self.client = client

    def make_gateway(self, *, has_relay: bool = True, domains: Domains = ()) -> Submitter:
        """Return a submitter that shares no state with any other."""
        resolver = AddressResolver(self.client, domains)
        return Submitter(self.client, resolver, lambda *_: None, has_relay=has_relay)

    async def send(self, **values: Any) -> pb.Submission:
        """Send a request through a new gateway."""
        return (await self.make_gateway().send(build_request(**values))).submission

    async def save_draft(self, **values: Any) -> str:
        """Save a draft and return its ID."""
        defaults = {"account_id": ANN, "request_id": request_ids.next(), "fields": FIELDS}
        request = pb.SaveDraftRequest(**defaults | values)
        return (
            await drafts.save_draft(self.client, AddressResolver(self.client), request)
        ).draft_id

    async def get(self, **values: Any) -> pb.Submission:
        """Return a submission."""
        request = pb.GetSubmissionRequest(account_id=ANN, **values)
        return (await status.get_submission(self.client, request)).submission

    async def list_ids(self, **values: Any) -> list[str]:
        """Return the IDs in one page of submissions."""
        request = pb.ListSubmissionsRequest(account_id=ANN, **values)
        return [
            each.id for each in (await status.list_submissions(self.client, request)).submissions
        ]

    async def cancel(self, submission_id: str, **values: Any) -> pb.Submission:
        """Cancel a submission."""
        request = pb.CancelSubmissionRequest(
            account_id=ANN, request_id=request_ids.next(), submission_id=submission_id, **values
        )
        return (await cancellation.cancel_submission(self.client, request)).submission

    async def update_suppressions(self, **values: Any) -> None:
        """Change a suppression list."""
        defaults = {"account_id": ANN, "request_id": request_ids.next()}
        request = pb.UpdateSuppressionListRequest(**defaults | values)
        await suppression_calls.update_list(self.client, request)

    async def read_suppressions(
        self, account_id: str = ANN, **values: Any
    ) -> tuple[bool, list[str]]:
        """Return whether a suppression list is on, and the sorted addresses of all its pages."""
        listing = pb.ListSuppressionsRequest(account_id=account_id, **values)
        addresses: list[str] = []
        while True:
            page = await suppression_calls.list_entries(self.client, listing)
            addresses += [each.email for each in page.suppressions]
            listing.page_token = page.next_page_token
            if not listing.page_token:
                break
        request = pb.GetSuppressionListRequest(account_id=account_id)
        response = await suppression_calls.get_list(self.client, request)
        return response.list.enabled, sorted(addresses)

    async def list_queue(self, account_id: str = ANN) -> list[Document]:
        """Return the queue entries of an account."""
        listing = self.client.list_documents(account_id, "queue/", with_content=True)
        return [each async for each in listing if is_queued_mail(each.name)]

    async def count(self, account_id: str = ANN) -> tuple[int, int]:
        """Return the numbers of messages and of queue entries."""
        account = await self.client.get_account(account_id)
        return account.usage.messages, len(await self.list_queue(account_id))

    async def read_payload(self, submission: pb.Submission) -> bytes:
        """Return the bytes that would be transmitted, without the chunks that would expire."""
        listing = self.client.list_documents(
            ANN, f"queue/submit/{submission.id}/", with_content=True
        )
        return b"".join([each.content async for each in listing if not each.expire_time_ms])


@asynccontextmanager
async def run_sending_site(directory: Path) -> AsyncIterator[SendingSite]:
    """Run a node without accounts."""
    async with run_single_node(directory) as address, AsyncClient(address, insecure=True) as client:
        yield SendingSite(client)
