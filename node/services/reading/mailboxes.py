"""The GetMailbox and ListMailboxes RPCs."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

from mailraft.internal.v1 import record_pb2
from mailraft.node.common.interfaces import View
from mailraft.node.mailstore.accounts.account_change import account_key_prefix, to_account_state
from mailraft.node.mailstore.queries import queries
from mailraft.node.mailstore.rights import visible_mailboxes
from mailraft.node.mailstore.rights.delegate import WHOLE_ACCOUNT
from mailraft.node.query_index.steps import Steps
from mailraft.node.query_index.threads import ThreadCounts
from mailraft.node.services import convert, read_levels, validate
from mailraft.node.services.base import HandlerCall, ResponseBudget
from mailraft.node.services.read_levels import AccountReadView
from mailraft.node.services.reading.query_runner import QueryRunner, QueryTurn
from mailraft.node.services.rights import redaction
from mailraft.v1 import mailbox_pb2 as pb
from mailraft.v1 import message_service_pb2
from mailraft.wire import errors, limits, rights, tokens

# A caller that has not requested thread counts waits at most this long for them, and for at most
# half of its remaining time.
COUNTS_WAIT_S = 0.5


class MailboxReadHandler:
    def __init__(self, runner: QueryRunner) -> None:
        self._runner = runner

    async def GetMailbox(
        self, request: pb.GetMailboxRequest, call: HandlerCall
    ) -> pb.GetMailboxResponse:
        return await self._read(request, _get_mailbox, call)

    async def ListMailboxes(
        self, request: pb.ListMailboxesRequest, call: HandlerCall
    ) -> pb.ListMailboxesResponse:
        if request.hide_deleted and not request.thread_counts:
            raise validate.bad_field_error("hide_deleted", "requires thread_counts")
        return await self._read(request, _list_mailboxes, call, hides_deleted=request.hide_deleted)

    async def _read[Request: (pb.GetMailboxRequest, pb.ListMailboxesRequest), Response](
        self,
        request: Request,
        respond: Callable[[Request, AccountReadView, ThreadCounts | None], Response],
        call: HandlerCall,
        *,
        hides_deleted: bool = False,
    ) -> Response:
        """Call `respond` with an account and, unless they are omitted, its thread counts."""

        def count_and_respond(turn: QueryTurn) -> Steps[Response]:
            counts = yield from turn.index.count_threads(turn.account)
            return respond(
                request, turn.snapshot, counts if _shows_threads(request, turn.snapshot) else None
            )

        account_id, runner = request.account_id, self._runner
        validate.check_account_id(account_id)
        snapshot = await read_levels.read_account(account_id, request.read_options, call)
        if not _shows_threads(request, snapshot):
            return respond(request, snapshot, None)
        if request.thread_counts:
            return await runner.read_table(
                account_id, snapshot, count_and_respond, call, hides_deleted=hides_deleted
            )
        # Older clients cannot decline the counts, so their calls must not queue up behind builds.
        if request.HasField("thread_counts") or (
            runner.cache.is_building and account_key_prefix(account_id) not in runner.cache
        ):
            return respond(request, snapshot, None)
        now_s = call.node.now_s()
        brief = replace(call, deadline_s=min(now_s + COUNTS_WAIT_S, (now_s + call.deadline_s) / 2))
        try:
            return await runner.read_table(account_id, snapshot, count_and_respond, brief)
        except errors.DeadlineExceededError, errors.OverloadedError:
            snapshot = await read_levels.read_account(account_id, request.read_options, call)
            return respond(request, snapshot, None)


def find_requested_mailbox(
    view: View,
    request: pb.GetMailboxRequest
    | message_service_pb2.ListMessagesRequest
    | message_service_pb2.ListUidsRequest,
) -> record_pb2.MailboxRecord:
    """Return the mailbox that a request identifies by id, role or path.

    Raises UID_VALIDITY_MISMATCH if the request specifies a UIDVALIDITY that the mailbox does not
    have.
    """
    match request.WhichOneof("mailbox"):
        case "mailbox_id":
            number = validate.parse_mailbox_id(request.mailbox_id)
            record = queries.get_mailbox(view, request.account_id, number)
        case "mailbox_role":
            role = validate.check_role(request.mailbox_role, "mailbox_role")
            record = queries.get_mailbox_by_role(view, request.account_id, role)
        case "mailbox_path" if isinstance(request, pb.GetMailboxRequest):
            names = request.mailbox_path.names
            if not 1 <= len(names) <= limits.MAILBOX_DEPTH_MAX:
                raise validate.bad_field_error(
                    "mailbox_path", f"must contain 1 to {limits.MAILBOX_DEPTH_MAX} names"
                )
            record = queries.get_mailbox_by_path(view, request.account_id, names)
        case _:
            raise validate.bad_field_error(
                "mailbox_id", "either mailbox_id or mailbox_role must be set"
            )
    if not isinstance(request, pb.GetMailboxRequest) and request.uid_validity:
        queries.check_uid_validity(record, request.uid_validity)
    return record


def _shows_threads(
    request: pb.GetMailboxRequest | pb.ListMailboxesRequest, snapshot: AccountReadView
) -> bool:
    """Return whether the caller may receive thread counts."""
    delegate = snapshot.delegate
    if delegate is None or delegate.reads_everything:
        return True
    # The counts of single mailboxes need an index of their own, which is built only on request.
    return request.thread_counts and delegate.reads_anything


def _get_mailbox(
    request: pb.GetMailboxRequest, snapshot: AccountReadView, counts: ThreadCounts | None
) -> pb.GetMailboxResponse:
    record = find_requested_mailbox(snapshot.view, request)
    return pb.GetMailboxResponse(
        state=snapshot.state,
        served=snapshot.served,
        mailbox=_to_mailbox(request.account_id, record, snapshot, counts),
        threads_counted=counts is not None,
    )


def _list_mailboxes(
    request: pb.ListMailboxesRequest, snapshot: AccountReadView, counts: ThreadCounts | None
) -> pb.ListMailboxesResponse:
    """Return a page of an account's mailboxes in the order of their creation."""
    token_scope = ("ListMailboxes", request.account_id)
    after = 0
    if request.page_token:
        after = int.from_bytes(tokens.decode_page_token(request.page_token, token_scope))
    page_size = validate.resolve_page_size(request.page_size)
    superior = validate.parse_mailbox_id(request.descendants_of) if request.descendants_of else 0
    if snapshot.delegate is not None and not snapshot.delegate.has(WHOLE_ACCOUNT, rights.LOOKUP):
        records, next_after = visible_mailboxes.list_granted(
            snapshot.view, request.account_id, snapshot.delegate, superior, after, page_size
        )
    elif superior:
        records, next_after = queries.list_descendants(
            snapshot.view, request.account_id, superior, after, page_size
        )
    else:
        records, next_after = queries.list_mailboxes(
            snapshot.view, request.account_id, after, page_size
        )
    response = pb.ListMailboxesResponse(
        state=snapshot.state, served=snapshot.served, threads_counted=counts is not None
    )
    budget = ResponseBudget()
    for record in records:
        mailbox = _to_mailbox(request.account_id, record, snapshot, counts)
        if not budget.take(mailbox.ByteSize()):
            next_after = after
            break
        response.mailboxes.append(mailbox)
        if counts is not None and request.thread_counts:
            response.unread_messages.append(counts.unread_messages[record.mailbox])
        after = record.mailbox
    if next_after:
        response.next_page_token = tokens.encode_page_token(token_scope, next_after.to_bytes(4))
    return response


def _to_mailbox(
    account_id: str,
    record: record_pb2.MailboxRecord,
    snapshot: AccountReadView,
    counts: ThreadCounts | None,
) -> pb.Mailbox:
    keywords = queries.list_keywords(snapshot.view, account_id, record.mailbox)
    mailbox = convert.to_mailbox(record, to_account_state(snapshot.account), keywords)
    if counts is not None:
        mailbox.total_threads = counts.total[record.mailbox]
        mailbox.unread_threads = counts.unread[record.mailbox]
    if snapshot.delegate is not None:
        redaction.redact_mailbox(mailbox, snapshot.delegate)
        redaction.add_parent_path(mailbox, snapshot.view, account_id)
    return mailbox
