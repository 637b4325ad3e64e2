"""The servicer of SubmissionService. The rules are in mailraft.accounts.submissions."""

# ruff: noqa: N802  # The methods have the names of their RPCs.
from __future__ import annotations

from contextlib import AbstractAsyncContextManager

from mailraft.accounts.addresses.resolver import AddressResolver
from mailraft.accounts.submissions import cancellation, drafts, status, suppression_calls
from mailraft.accounts.submissions.acceptance import Submitter
from mailraft.accounts.submissions.composing import reads_stored_mail
from mailraft.client import AsyncClient
from mailraft.gateway.grpc.calls import GatewayCall
from mailraft.gateway.grpc.large_sends import LargeSendLimiter
from mailraft.gateway.queue.service import WorkQueue
from mailraft.v1 import submission_pb2 as pb
from mailraft.wire.server import call_stats, permissions
from mailraft.wire.server.permissions import Permission


class SubmissionServicer:
    """Sends mail and saves drafts for the callers of one gateway."""

    def __init__(
        self, client: AsyncClient, resolver: AddressResolver, queue: WorkQueue, *, has_relay: bool
    ) -> None:
        self._client = client
        self._resolver = resolver
        self._submitter = Submitter(client, resolver, queue.notify, has_relay=has_relay)
        self._large_messages = LargeSendLimiter()

    async def SendMessage(
        self, request: pb.SendMessageRequest, call: GatewayCall
    ) -> pb.SendMessageResponse:
        """Accept a message for sending."""
        _check_permissions(request, call)
        async with self._limit_memory(request):
            return await self._submitter.send(request, call.scope)

    async def SaveDraft(
        self, request: pb.SaveDraftRequest, call: GatewayCall
    ) -> pb.SaveDraftResponse:
        """Compose and store a draft."""
        _check_permissions(request, call)
        async with self._limit_memory(request):
            return await drafts.save_draft(self._client, self._resolver, request, call.scope)

    async def GetSubmission(
        self, request: pb.GetSubmissionRequest, _call: GatewayCall
    ) -> pb.GetSubmissionResponse:
        """Return the status of a submission."""
        return await status.get_submission(self._client, request, self._resolver.delimiter)

    async def ListSubmissions(
        self, request: pb.ListSubmissionsRequest, _call: GatewayCall
    ) -> pb.ListSubmissionsResponse:
        """Return a page of an account's submissions."""
        return await status.list_submissions(self._client, request)

    async def CancelSubmission(
        self, request: pb.CancelSubmissionRequest, _call: GatewayCall
    ) -> pb.CancelSubmissionResponse:
        """Cancel a submission."""
        return await cancellation.cancel_submission(self._client, request)

    async def GetSuppressionList(
        self, request: pb.GetSuppressionListRequest, _call: GatewayCall
    ) -> pb.GetSuppressionListResponse:
        """Describe a suppression list, and look addresses up in it."""
        return await suppression_calls.get_list(self._client, request)

    async def ListSuppressions(
        self, request: pb.ListSuppressionsRequest, _call: GatewayCall
    ) -> pb.ListSuppressionsResponse:
        """Return a page of a suppression list."""
        return await suppression_calls.list_entries(self._client, request)

    async def UpdateSuppressionList(
        self, request: pb.UpdateSuppressionListRequest, _call: GatewayCall
    ) -> pb.UpdateSuppressionListResponse:
        """Change a suppression list."""
        return await suppression_calls.update_list(self._client, request)

    def _limit_memory(
        self, request: pb.SendMessageRequest | pb.SaveDraftRequest
    ) -> AbstractAsyncContextManager[None]:
        # ByteSize() serializes the request, so it serves only for a call without an interceptor.
        call = call_stats.get_current_call()
        request_bytes = request.ByteSize() if call is None else call.request_bytes
        return self._large_messages.hold(request, request_bytes)


def _check_permissions(
    request: pb.SendMessageRequest | pb.SaveDraftRequest, call: GatewayCall
) -> None:
    """Keep a certificate that may only send from mailing out or expunging stored messages."""
    if call.caller is None:
        return
    is_stored = isinstance(request, pb.SendMessageRequest) and (request.draft_id or request.blob_id)
    if is_stored or reads_stored_mail(request.fields):
        permissions.require(call.caller.permissions, Permission.READ, "use stored mail or a blob")
    if request.replace_draft_id:
        permissions.require(call.caller.permissions, Permission.MODIFY, "replace a draft")
