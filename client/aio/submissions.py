"""The methods of AsyncClient that send mail and save drafts. They need a gateway."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Mapping, Sequence
from datetime import datetime
from typing import Unpack

from mailraft.client import calls
from mailraft.client.aio.base import ClientBase
from mailraft.client.composing import ComposeArgs, build_fields, choose_deadline_s
from mailraft.client.options import ReadArgs, WriteArgs
from mailraft.v1 import submission_pb2 as pb
from mailraft.wire import errors, feature_levels


class SubmissionCalls(ClientBase):
    """The part of the client API that sends mail."""

    async def send(
        self,
        account_id: str,
        raw: bytes | None = None,
        *,
        blob_id: str | None = None,
        draft_id: str | None = None,
        mail_from: str = "",
        rcpt_to: Sequence[str] = (),
        send_at: datetime | None = None,
        expire_at: datetime | None = None,
        skip_sent_copy: bool = False,
        labels: Mapping[str, str] | None = None,
        **args: Unpack[ComposeArgs],
    ) -> pb.Submission:
        """Store a message in Sent, queue it, and return its submission.

        The message is one of `raw`, an uploaded `blob_id`, a `draft_id`, or keywords such as `to`,
        `subject` and `text`. `mail_from` and `rcpt_to` override the envelope that the header
        implies. `send_at` schedules the message, and is taken as local time if it is naive.
        `labels` are the caller's own data, which the submission and its events in the feed return.
        From `expire_at` on, the message is no longer transmitted. With `skip_sent_copy`, neither
        the message nor its bounces are stored in a mailbox.

        Raises SenderNotAllowedError, RateLimitedError, RelayNotConfiguredError, OverQuotaError or
        RecipientSuppressedError.
        """
        fields = build_fields(args)
        if sum(each is not None for each in (raw, blob_id, draft_id, fields)) != 1:
            raise ValueError("pass exactly one of raw, blob_id, draft_id and fields such as `to`")
        request = pb.SendMessageRequest(
            account_id=account_id,
            fields=fields,
            mail_from=mail_from,
            rcpt_to=calls.require_list(rcpt_to, "rcpt_to"),
            send_time_ms=calls.to_time_ms(send_at),
            expire_time_ms=calls.to_time_ms(expire_at),
            skip_sent_copy=skip_sent_copy,
            replace_draft_id=args.get("replace_draft_id", ""),
            labels=labels,
        )
        if labels:
            await self._require_feature_level(feature_levels.SUBMISSION_EVENTS, args)
        has_options = bool(request.expire_time_ms) or skip_sent_copy
        if has_options:
            await self._require_feature_level(feature_levels.SENDING_OPTIONS, args)
        if raw is not None:
            request.raw = raw
        elif blob_id is not None:
            request.blob_id = blob_id
        elif draft_id is not None:
            request.draft_id = draft_id
        args.setdefault("deadline_s", choose_deadline_s(request, self._settings.deadline_s))
        response: pb.SendMessageResponse = await self._write(request, args)
        submission = response.submission
        if has_options and not (submission.expire_time_ms or submission.skip_sent_copy):
            # Only a server of 0.7.0 passes such a request to a gateway of that release.
            raise errors.FeatureNotEnabledError(
                f"an older gateway has queued the submission {submission.id}, but has ignored "
                "expire_at and skip_sent_copy; upgrade all routers and gateways"
            )
        return calls.require_level_met(response.served, response.submission)

    async def save_draft(self, account_id: str, **args: Unpack[ComposeArgs]) -> str:
        """Compose a message, store it in Drafts, and return its id.

        Raises MessageNotFoundError if `replace_draft_id` has been sent or replaced meanwhile.
        """
        request = pb.SaveDraftRequest(
            account_id=account_id,
            fields=build_fields(args),
            replace_draft_id=args.get("replace_draft_id", ""),
        )
        args.setdefault("deadline_s", choose_deadline_s(request, self._settings.deadline_s))
        response: pb.SaveDraftResponse = await self._write(request, args)
        return calls.require_level_met(response.served, response.draft_id)

    async def get_submission(
        self,
        account_id: str,
        submission_id: str = "",
        *,
        message_id: str = "",
        **args: Unpack[ReadArgs],
    ) -> pb.Submission:
        """Return a submission with the status of each recipient.

        `message_id` is the id of its Sent copy, or of a bounce or a complaint about it.
        Raises SubmissionNotFoundError.
        """
        if bool(submission_id) == bool(message_id):
            raise ValueError("pass exactly one of submission_id and message_id")
        request = pb.GetSubmissionRequest(account_id=account_id, submission_id=submission_id)
        if message_id:
            request.message_id = message_id
        response: pb.GetSubmissionResponse = await self._read(request, args)
        return response.submission

    async def list_submissions(
        self,
        account_id: str,
        *,
        states: Sequence[int] = (),
        page_size: int = 0,
        **args: Unpack[ReadArgs],
    ) -> AsyncGenerator[pb.Submission]:
        """Yield the submissions of an account, newest first.

        `states` selects those that have a recipient with one of these values of SendingState.
        `deadline_s` applies to each page.
        """
        page_token = ""
        while True:
            request = pb.ListSubmissionsRequest(
                account_id=account_id,
                states=[pb.RecipientState.ValueType(each) for each in states],
                page_size=page_size,
                page_token=page_token,
            )
            response: pb.ListSubmissionsResponse = await self._read(request, args)
            for submission in response.submissions:
                yield submission
            page_token = response.next_page_token
            if not page_token:
                return

    async def cancel_submission(
        self,
        account_id: str,
        submission_id: str,
        *,
        include_deferred: bool = False,
        **args: Unpack[WriteArgs],
    ) -> pb.Submission:
        """Cancel a submission, whose `message_id` then names a draft instead of the Sent copy.

        Raises SubmissionStartedError once its transmission has been attempted. `include_deferred`
        also cancels the recipients that wait for a further attempt, and then keeps the Sent copy.
        """
        request = pb.CancelSubmissionRequest(
            account_id=account_id, submission_id=submission_id, include_deferred=include_deferred
        )
        response: pb.CancelSubmissionResponse = await self._write(request, args)
        return calls.require_level_met(response.served, response.submission)

    async def get_suppression_list(
        self, account_id: str, emails: Sequence[str] = (), **args: Unpack[ReadArgs]
    ) -> pb.SuppressionList:
        """Return whether a suppression list is on, its size, and its entries for `emails`."""
        request = pb.GetSuppressionListRequest(
            account_id=account_id, emails=calls.require_list(emails, "emails")
        )
        response: pb.GetSuppressionListResponse = await self._read(request, args)
        return response.list

    async def list_suppressions(
        self, account_id: str, *, page_size: int = 0, **args: Unpack[ReadArgs]
    ) -> AsyncGenerator[pb.Suppression]:
        """Yield the entries of a suppression list. `deadline_s` applies to each page."""
        page_token = ""
        while True:
            request = pb.ListSuppressionsRequest(
                account_id=account_id, page_size=page_size, page_token=page_token
            )
            response: pb.ListSuppressionsResponse = await self._read(request, args)
            for suppression in response.suppressions:
                yield suppression
            page_token = response.next_page_token
            if not page_token:
                return

    async def update_suppression_list(
        self,
        account_id: str,
        *,
        enabled: bool | None = None,
        add: Sequence[str] = (),
        remove: Sequence[str] = (),
        detail: str = "",
        **args: Unpack[WriteArgs],
    ) -> None:
        """Turn a suppression list on or off, and add and remove up to 500 addresses in all.

        `detail` is stored with the added addresses. Raises LimitReachedError if the list is full.
        """
        request = pb.UpdateSuppressionListRequest(
            account_id=account_id,
            enabled=enabled,
            add=calls.require_list(add, "add"),
            remove=calls.require_list(remove, "remove"),
            detail=detail,
        )
        response: pb.UpdateSuppressionListResponse = await self._write(request, args)
        calls.require_level_met(response.served, None)
