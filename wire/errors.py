"""The exceptions of the API: one class per gRPC status code, with one subclass per reason.

The reasons are defined in error.proto. Callers can catch errors at three levels:
    except errors.OverQuotaError      one reason
    except errors.NotFoundError       all reasons of a code, including those of newer servers
    except errors.MailraftError       every error

If `retryable` is true, the same request with the same request_id may succeed after
`retry_after_ms`.

The class of a reason has the reason's name in camel case, followed by "Error". The exceptions are
INTERNAL_ERROR, which is InternalError, and NOT_IMPLEMENTED, which is UnimplementedError so that it
does not shadow the builtin. The first line of a class's docstring is its default message.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any, NoReturn

import grpc
from google.protobuf import any_pb2, duration_pb2
from google.protobuf.message import DecodeError, Message
from google.rpc import error_details_pb2, status_pb2

from mailraft.v1 import error_pb2
from mailraft.wire import limits
from mailraft.wire.advice import append_advice, remove_advice

DOMAIN = "mailraft"
STATUS_DETAILS_KEY = "grpc-status-details-bin"
PUSHBACK_KEY = "grpc-retry-pushback-ms"
REASON_KEY = "x-mailraft-reason"
# These limits keep an error within the 8 KiB that gRPC allows for all trailers of a call.
MESSAGE_MAX_CHARS = 1_000
FIELDS_MAX = 20
METADATA_MAX = 20
_PREFIX = "ERROR_REASON_"
_NUMBERS = dict(error_pb2.ErrorReason.items())
_CODES = {code.value[0]: code for code in grpc.StatusCode}

_by_reason: dict[int, type[MailraftError]] = {}
_by_code: dict[grpc.StatusCode, type[MailraftError]] = {}


class MailraftError(Exception):
    """The request failed.

    This is the base class of all API errors. It has a subclass for each gRPC status code, and those
    have a subclass for each error reason.

    Attributes:
        message: A human-readable description.
        detail: The detail message from error.proto that belongs to the reason, if any.
        fields: For BAD_FIELD, a description of the problem for each invalid field path.
        metadata: The metadata of the google.rpc.ErrorInfo.
        retry_after_ms: The delay before a retry, or None if the error is not retryable.
    """

    reason: error_pb2.ErrorReason.ValueType = error_pb2.ERROR_REASON_UNSPECIFIED
    code: grpc.StatusCode = grpc.StatusCode.UNKNOWN
    retryable: bool = False
    retry_after_default_ms: int = 0
    detail_type: type[Message] | None = None

    def __init_subclass__(cls, **options: Any) -> None:
        super().__init_subclass__(**options)
        if "reason" in cls.__dict__:
            registered = _by_reason.setdefault(cls.reason, cls)
            assert registered is cls, (
                f"{cls.__name__} and {registered.__name__} have the same reason"
            )
        elif "code" in cls.__dict__:
            _by_code[cls.code] = cls

    def __init__(
        self,
        message: str = "",
        *,
        detail: Message | None = None,
        fields: Mapping[str, str] | None = None,
        metadata: Mapping[str, str] | None = None,
        retry_after_ms: int | None = None,
    ) -> None:
        if fields and not message:
            message = "; ".join(f"{field}: {problem}" for field, problem in fields.items())
        message = remove_advice(self.reason, message)
        self.message = message or (type(self).__doc__ or type(self).__name__).partition("\n")[0]
        super().__init__(self.message)
        self.detail = detail
        self.fields = dict(fields or {})
        self.metadata = dict(metadata or {})
        # This is set for an error from another process.
        self.received: status_pb2.Status | None = None
        self.retry_after_ms: int | None = None
        if self.retryable:
            default = self.retry_after_default_ms
            self.retry_after_ms = default if retry_after_ms is None else retry_after_ms

    @property
    def name(self) -> str:
        """The name of the error reason as it appears in ErrorInfo, such as OVER_QUOTA."""
        return error_pb2.ErrorReason.Name(self.reason).removeprefix(_PREFIX)

    def format_message(self, chars_max: int = MESSAGE_MAX_CHARS) -> str:
        """Return the message as it is sent to a caller, with advice on what to do."""
        return append_advice(self.reason, self.message, chars_max)

    def to_status(self) -> status_pb2.Status:
        """Convert this error to a google.rpc.Status. A received status is returned unchanged."""
        if self.received is not None:
            return self.received
        status = status_pb2.Status(code=self.code.value[0], message=self.format_message())
        metadata = dict(list(self.metadata.items())[:METADATA_MAX])
        info = error_details_pb2.ErrorInfo(domain=DOMAIN, reason=self.name, metadata=metadata)
        details: list[Message] = [info]
        if self.detail is not None:
            details.append(self.detail)
        if self.fields:
            details.append(_build_bad_request(self.fields))
        if self.retry_after_ms is not None:
            delay = duration_pb2.Duration()
            delay.FromMilliseconds(self.retry_after_ms)
            details.append(error_details_pb2.RetryInfo(retry_delay=delay))
        for detail in details:
            any_detail = any_pb2.Any()
            any_detail.Pack(detail)
            status.details.append(any_detail)
        return status

    def trailing_metadata(self) -> tuple[tuple[str, str | bytes], ...]:
        """Return the gRPC trailers for a call that fails with this error."""
        details = (STATUS_DETAILS_KEY, self.to_status().SerializeToString())
        trailers = (details, (REASON_KEY, self.name)) if self.reason else (details,)
        if self.retry_after_ms is None:
            return trailers
        return (*trailers, (PUSHBACK_KEY, str(self.retry_after_ms)))


# ---- Conversion to and from gRPC statuses --------------------------------------------------------


async def abort(context: grpc.aio.ServicerContext[Any, Any], error: MailraftError) -> NoReturn:
    """Abort a grpc.aio call with the status, message and trailers of an API error."""
    # The traceback refers to frames that hold both the request and this error. That cycle would
    # keep the request in memory until the next garbage collection.
    error.__traceback__ = error.__context__ = None
    message = error.format_message() if error.received is None else error.received.message
    await context.abort(error.code, message, error.trailing_metadata())


def by_reason(
    number: int,
    message: str = "",
    metadata: Mapping[str, object] | None = None,
    *,
    code: int = 0,
    retry_after_ms: int | None = None,
) -> MailraftError:
    """Create the exception for an ErrorReason number from a RecipientResult, WatchEnd or Refusal.

    Metadata entries that are named like fields of the reason's detail message are copied into the
    detail. If this release does not know the reason, `code` (a google.rpc.Code) selects the class.
    """
    error_class = _by_reason.get(number)
    if error_class is None:
        return _from_code(_CODES.get(code, grpc.StatusCode.UNKNOWN), message, retry_after_ms)
    texts = {name: str(value) for name, value in (metadata or {}).items()}
    return error_class(
        message,
        detail=_build_detail(error_class, metadata or {}),
        metadata=texts,
        retry_after_ms=retry_after_ms,
    )


def make_too_large_error(size_bytes: int) -> MessageTooLargeError:
    """Return the error for a message that exceeds the limit of a log entry or of an upload."""
    if size_bytes > limits.UPLOAD_MAX_BYTES:
        problem = f"no call stores more than {limits.UPLOAD_MAX_BYTES} bytes"
    else:
        problem = (
            f"this call stores at most {limits.MESSAGE_MAX_BYTES} bytes; send it as content.raw in "
            "a separate DeliverMessages or AppendMessages call to a router, or call "
            "BlobService.UploadBlob"
        )
    detail = error_pb2.MessageTooLarge(
        size_bytes=size_bytes,
        max_bytes=limits.MESSAGE_MAX_BYTES,
        upload_max_bytes=limits.UPLOAD_MAX_BYTES,
    )
    return MessageTooLargeError(f"the message has {size_bytes} bytes, but {problem}", detail=detail)


def from_status(status: status_pb2.Status) -> MailraftError:
    """Convert a google.rpc.Status to an exception. An unknown reason gets the class of its code."""
    info, fields, retry_after_ms = _parse_standard_details(status.details)
    error_class = None
    if info is not None and info.domain == DOMAIN:
        error_class = _by_reason.get(_NUMBERS.get(_PREFIX + info.reason, -1))
    if error_class is None:
        code = _CODES.get(status.code, grpc.StatusCode.UNKNOWN)
        error = _from_code(code, status.message, retry_after_ms)
    else:
        error = error_class(
            status.message,
            detail=_parse_reason_detail(error_class, status.details),
            fields=fields,
            metadata=info.metadata if info is not None else None,
            retry_after_ms=retry_after_ms,
        )
    error.received = status
    return error


def from_rpc_error(error: grpc.RpcError) -> MailraftError:
    """Convert the error of a failed grpc or grpc.aio call to an API exception.

    An error from gRPC itself, such as a lost connection or an expired deadline, gets the class of
    its status code and has no reason.
    """
    call: Any = error
    for key, value in call.trailing_metadata() or ():
        if key == STATUS_DETAILS_KEY:
            try:
                return from_status(status_pb2.Status.FromString(value))
            except DecodeError:
                break
    return _from_code(call.code() or grpc.StatusCode.UNKNOWN, call.details() or "")


def from_failed_attempt(error: grpc.aio.AioRpcError) -> MailraftError:
    """Convert the error of an idempotent grpc.aio call that the caller would repeat.

    A server that stops cancels its remaining calls, which is no different from a lost connection.
    The caller's own cancellation never gets here, because it raises CancelledError.
    """
    failure = from_rpc_error(error)
    if failure.code is grpc.StatusCode.CANCELLED and not failure.reason:
        return UnavailableError("the server has cancelled the call, probably because it stops")
    return failure


def _from_code(
    code: grpc.StatusCode, message: str, retry_after_ms: int | None = None
) -> MailraftError:
    error = _by_code.get(code, MailraftError)(message, retry_after_ms=retry_after_ms)
    error.code = code
    return error


def _build_bad_request(fields: Mapping[str, str]) -> error_details_pb2.BadRequest:
    return error_details_pb2.BadRequest(
        field_violations=[
            error_details_pb2.BadRequest.FieldViolation(field=field, description=description)
            for field, description in list(fields.items())[:FIELDS_MAX]
        ]
    )


def _parse_standard_details(
    details: Iterable[any_pb2.Any],
) -> tuple[error_details_pb2.ErrorInfo | None, dict[str, str], int | None]:
    info: error_details_pb2.ErrorInfo | None = None
    fields: dict[str, str] = {}
    retry_after_ms: int | None = None
    for any_detail in details:
        if any_detail.TypeName() == error_details_pb2.ErrorInfo.DESCRIPTOR.full_name:
            info = error_details_pb2.ErrorInfo.FromString(any_detail.value)
        elif any_detail.TypeName() == error_details_pb2.BadRequest.DESCRIPTOR.full_name:
            bad = error_details_pb2.BadRequest.FromString(any_detail.value)
            fields = {each.field: each.description for each in bad.field_violations}
        elif any_detail.TypeName() == error_details_pb2.RetryInfo.DESCRIPTOR.full_name:
            retry = error_details_pb2.RetryInfo.FromString(any_detail.value)
            retry_after_ms = retry.retry_delay.ToMilliseconds()
    return info, fields, retry_after_ms


def _parse_reason_detail(
    error_class: type[MailraftError], details: Iterable[any_pb2.Any]
) -> Message | None:
    for any_detail in details:
        if (
            error_class.detail_type is not None
            and any_detail.TypeName() == error_class.detail_type.DESCRIPTOR.full_name
        ):
            return error_class.detail_type.FromString(any_detail.value)
    return None


def _build_detail(error_class: type[MailraftError], values: Mapping[str, object]) -> Message | None:
    if error_class.detail_type is None:
        return None
    detail = error_class.detail_type()
    filled = False
    for field in error_class.detail_type.DESCRIPTOR.fields:
        if field.name in values and not field.is_repeated:
            text = str(values[field.name])
            is_text = field.cpp_type == field.CPPTYPE_STRING
            setattr(detail, field.name, text if is_text else int(text))
            filled = True
    return detail if filled else None


# ---- Exception classes by code and reason --------------------------------------------------------


class UnavailableError(MailraftError):
    """The service is temporarily unavailable; retry later.

    The request changed nothing, unless the reason is COMMIT_UNKNOWN.
    """

    code = grpc.StatusCode.UNAVAILABLE
    retryable = True


class NoLeaderError(UnavailableError):
    """The shard has no leader because an election is in progress; retry later."""

    reason = error_pb2.ERROR_REASON_NO_LEADER
    retry_after_default_ms = 100


class NotLeaderError(UnavailableError):
    """This replica is not the leader of the shard."""

    reason = error_pb2.ERROR_REASON_NOT_LEADER
    detail_type = error_pb2.NotLeader


class QuorumUnavailableError(UnavailableError):
    """Too few replicas are reachable for the requested level; nothing was written."""

    reason = error_pb2.ERROR_REASON_QUORUM_UNAVAILABLE
    retry_after_default_ms = 250
    detail_type = error_pb2.QuorumUnavailable


class ReplicaLaggingError(UnavailableError):
    """No queried replica is up to date enough for this read."""

    reason = error_pb2.ERROR_REASON_REPLICA_LAGGING
    retry_after_default_ms = 50
    detail_type = error_pb2.ReplicaLagging


class StaleRouteError(UnavailableError):
    """The request was routed with an outdated cluster map."""

    reason = error_pb2.ERROR_REASON_STALE_ROUTE
    detail_type = error_pb2.StaleRoute


class ShuttingDownError(UnavailableError):
    """The server is shutting down."""

    reason = error_pb2.ERROR_REASON_SHUTTING_DOWN


class CommitUnknownError(UnavailableError):
    """The outcome of the write is unknown; retry with the same request_id."""

    reason = error_pb2.ERROR_REASON_COMMIT_UNKNOWN
    retry_after_default_ms = 100
    detail_type = error_pb2.CommitUnknown


class GatewayUnavailableError(UnavailableError):
    """No gateway with the setting grpc_address is running or reachable."""

    reason = error_pb2.ERROR_REASON_GATEWAY_UNAVAILABLE
    retry_after_default_ms = 500


class DependencyUnavailableError(UnavailableError):
    """Something that the gateway needs, such as a login back end, is unavailable."""

    reason = error_pb2.ERROR_REASON_DEPENDENCY_UNAVAILABLE
    retry_after_default_ms = 5_000


class AbortedError(MailraftError):
    """A precondition of the request no longer holds; read the current state before retrying."""

    code = grpc.StatusCode.ABORTED


class StateMismatchError(AbortedError):
    """The account's state does not match if_in_state."""

    reason = error_pb2.ERROR_REASON_STATE_MISMATCH
    detail_type = error_pb2.StateMismatch


class EtagMismatchError(AbortedError):
    """The object has changed since its etag was read."""

    reason = error_pb2.ERROR_REASON_ETAG_MISMATCH
    detail_type = error_pb2.EtagMismatch


class UidValidityMismatchError(AbortedError):
    """The UIDVALIDITY of the mailbox has changed."""

    reason = error_pb2.ERROR_REASON_UID_VALIDITY_MISMATCH
    detail_type = error_pb2.UidValidityMismatch


class UploadOffsetMismatchError(AbortedError):
    """The upload must resume at a different offset."""

    reason = error_pb2.ERROR_REASON_UPLOAD_OFFSET_MISMATCH
    detail_type = error_pb2.UploadOffsetMismatch


class EpochMismatchError(AbortedError):
    """The epoch of the cluster map does not match if_epoch."""

    reason = error_pb2.ERROR_REASON_EPOCH_MISMATCH
    detail_type = error_pb2.StaleRoute


class OutOfRangeError(MailraftError):
    """The requested data is no longer available."""

    code = grpc.StatusCode.OUT_OF_RANGE


class StateTooOldError(OutOfRangeError):
    """The changes since this state are no longer available; perform a full synchronization."""

    reason = error_pb2.ERROR_REASON_STATE_TOO_OLD


class ResourceExhaustedError(MailraftError):
    """A resource limit was reached; nothing was changed."""

    code = grpc.StatusCode.RESOURCE_EXHAUSTED


class OverloadedError(ResourceExhaustedError):
    """The server is overloaded; retry later."""

    reason = error_pb2.ERROR_REASON_OVERLOADED
    retryable = True
    retry_after_default_ms = 100


class OverQuotaError(ResourceExhaustedError):
    """The account's quota would be exceeded."""

    reason = error_pb2.ERROR_REASON_OVER_QUOTA
    detail_type = error_pb2.OverQuota


class RateLimitedError(ResourceExhaustedError):
    """The rate limit of this caller or account was exceeded; retry later."""

    reason = error_pb2.ERROR_REASON_RATE_LIMITED
    retryable = True
    retry_after_default_ms = 1000


class DiskFullError(ResourceExhaustedError):
    """The nodes of the shard have too little disk space to accept writes."""

    reason = error_pb2.ERROR_REASON_DISK_FULL
    retryable = True
    retry_after_default_ms = 5000


class LimitReachedError(ResourceExhaustedError):
    """A fixed limit, such as the number of mailboxes per account, was reached."""

    reason = error_pb2.ERROR_REASON_LIMIT_REACHED


class ReplyFullError(ResourceExhaustedError):
    """This read was skipped because the batch response is full; retry it in another batch."""

    reason = error_pb2.ERROR_REASON_REPLY_FULL
    retryable = True


class ColdStorageUnavailableError(ResourceExhaustedError):
    """The message body is in cold storage, which is unavailable; retry later."""

    reason = error_pb2.ERROR_REASON_COLD_STORAGE_UNAVAILABLE
    retryable = True
    retry_after_default_ms = 1000


class FailedPreconditionError(MailraftError):
    """The operation is not allowed in the current state of the system."""

    code = grpc.StatusCode.FAILED_PRECONDITION


class MailboxNotEmptyError(FailedPreconditionError):
    """The mailbox holds messages and force is not set."""

    reason = error_pb2.ERROR_REASON_MAILBOX_NOT_EMPTY


class MailboxHasChildrenError(FailedPreconditionError):
    """The mailbox has children."""

    reason = error_pb2.ERROR_REASON_MAILBOX_HAS_CHILDREN


class LevelNotAllowedError(FailedPreconditionError):
    """The requested consistency or acknowledgement level is not allowed or cannot be met."""

    reason = error_pb2.ERROR_REASON_LEVEL_NOT_ALLOWED


class RequestIdTooOldError(FailedPreconditionError):
    """The request_id is older than the deduplication window; this call changed nothing."""

    reason = error_pb2.ERROR_REASON_REQUEST_ID_TOO_OLD


class NodeReachableError(FailedPreconditionError):
    """The node is still reachable; drain or decommission it instead of removing it."""

    reason = error_pb2.ERROR_REASON_NODE_REACHABLE


class AccountNotEmptyError(FailedPreconditionError):
    """The account holds messages and force is not set."""

    reason = error_pb2.ERROR_REASON_ACCOUNT_NOT_EMPTY


class LastMembershipError(FailedPreconditionError):
    """The change would leave a message in no mailbox."""

    reason = error_pb2.ERROR_REASON_LAST_MEMBERSHIP


class NotEnoughNodesError(FailedPreconditionError):
    """Too few nodes, hosts or zones would be left to place the replicas."""

    reason = error_pb2.ERROR_REASON_NOT_ENOUGH_NODES


class JobConflictError(FailedPreconditionError):
    """A conflicting job is running."""

    reason = error_pb2.ERROR_REASON_JOB_CONFLICT


class JobFinishedError(FailedPreconditionError):
    """The job has already finished."""

    reason = error_pb2.ERROR_REASON_JOB_FINISHED


class FeatureNotEnabledError(FailedPreconditionError):
    """The cluster's feature level is too low; upgrade all nodes and finalize the upgrade."""

    reason = error_pb2.ERROR_REASON_FEATURE_NOT_ENABLED


class ColdReadDeferredError(FailedPreconditionError):
    """The message body is in cold storage; repeat the request without defer_cold_read."""

    reason = error_pb2.ERROR_REASON_COLD_READ_DEFERRED


class RelayNotConfiguredError(FailedPreconditionError):
    """No recipient is local, and the gateway has no relay (the setting smtp_relay)."""

    reason = error_pb2.ERROR_REASON_RELAY_NOT_CONFIGURED


class SubmissionStartedError(FailedPreconditionError):
    """The submission cannot be cancelled, because its transmission has been attempted."""

    reason = error_pb2.ERROR_REASON_SUBMISSION_STARTED


class CertificateInUseError(FailedPreconditionError):
    """The certificate cannot be revoked, because the caller or a quorum of nodes depends on it."""

    reason = error_pb2.ERROR_REASON_CERTIFICATE_IN_USE


class RecipientSuppressedError(FailedPreconditionError):
    """Nothing was sent, because every recipient is on the account's suppression list."""

    reason = error_pb2.ERROR_REASON_RECIPIENT_SUPPRESSED


class InvalidArgumentError(MailraftError):
    """The request is invalid and must not be retried unchanged."""

    code = grpc.StatusCode.INVALID_ARGUMENT


class BadFieldError(InvalidArgumentError):
    """A request field is malformed, missing, out of range or in conflict with another field."""

    reason = error_pb2.ERROR_REASON_BAD_FIELD


class RequestIdReusedError(InvalidArgumentError):
    """The request_id was already used in this account for a different request."""

    reason = error_pb2.ERROR_REASON_REQUEST_ID_REUSED


class MessageTooLargeError(InvalidArgumentError):
    """The message or request exceeds the size limit."""

    reason = error_pb2.ERROR_REASON_MESSAGE_TOO_LARGE
    detail_type = error_pb2.MessageTooLarge


class BadPageTokenError(InvalidArgumentError):
    """The page_token is invalid or belongs to a different request."""

    reason = error_pb2.ERROR_REASON_BAD_PAGE_TOKEN


class FilterUnsupportedError(InvalidArgumentError):
    """The server does not support this filter or sort order."""

    reason = error_pb2.ERROR_REASON_FILTER_UNSUPPORTED


class ContentMismatchError(InvalidArgumentError):
    """The content does not match its declared size or hash; nothing was stored."""

    reason = error_pb2.ERROR_REASON_CONTENT_MISMATCH


class NotFoundError(MailraftError):
    """The requested resource does not exist."""

    code = grpc.StatusCode.NOT_FOUND


class AccountNotFoundError(NotFoundError):
    """The account does not exist."""

    reason = error_pb2.ERROR_REASON_ACCOUNT_NOT_FOUND


class PasswordNotFoundError(NotFoundError):
    """The account has no password with that name."""

    reason = error_pb2.ERROR_REASON_PASSWORD_NOT_FOUND


class AliasNotFoundError(NotFoundError):
    """The alias does not exist."""

    reason = error_pb2.ERROR_REASON_ALIAS_NOT_FOUND


class SubmissionNotFoundError(NotFoundError):
    """The submission does not exist, or its record has expired."""

    reason = error_pb2.ERROR_REASON_SUBMISSION_NOT_FOUND


class MailboxNotFoundError(NotFoundError):
    """The mailbox does not exist."""

    reason = error_pb2.ERROR_REASON_MAILBOX_NOT_FOUND


class MessageNotFoundError(NotFoundError):
    """The message does not exist."""

    reason = error_pb2.ERROR_REASON_MESSAGE_NOT_FOUND


class BlobNotFoundError(NotFoundError):
    """The blob does not exist in this account."""

    reason = error_pb2.ERROR_REASON_BLOB_NOT_FOUND


class ShardNotFoundError(NotFoundError):
    """The shard does not exist."""

    reason = error_pb2.ERROR_REASON_SHARD_NOT_FOUND


class ReplicaNotFoundError(NotFoundError):
    """The node does not hold the requested replica."""

    reason = error_pb2.ERROR_REASON_REPLICA_NOT_FOUND


class NodeNotFoundError(NotFoundError):
    """The node does not exist."""

    reason = error_pb2.ERROR_REASON_NODE_NOT_FOUND


class JobNotFoundError(NotFoundError):
    """The job does not exist."""

    reason = error_pb2.ERROR_REASON_JOB_NOT_FOUND


class AlreadyExistsError(MailraftError):
    """The resource already exists."""

    code = grpc.StatusCode.ALREADY_EXISTS


class AccountExistsError(AlreadyExistsError):
    """The account already exists."""

    reason = error_pb2.ERROR_REASON_ACCOUNT_EXISTS


class MailboxExistsError(AlreadyExistsError):
    """A mailbox with that name already exists under the same parent."""

    reason = error_pb2.ERROR_REASON_MAILBOX_EXISTS


class MailboxRoleExistsError(AlreadyExistsError):
    """Another mailbox of the account already has that role."""

    reason = error_pb2.ERROR_REASON_MAILBOX_ROLE_EXISTS


class NodeExistsError(AlreadyExistsError):
    """A node with that name or address already exists."""

    reason = error_pb2.ERROR_REASON_NODE_EXISTS


class PermissionDeniedError(MailraftError):
    """The caller is authenticated, but is not permitted to perform this operation."""

    code = grpc.StatusCode.PERMISSION_DENIED


class MethodNotAllowedError(PermissionDeniedError):
    """The caller's role may not call this method."""

    reason = error_pb2.ERROR_REASON_METHOD_NOT_ALLOWED


class AccountNotAllowedError(PermissionDeniedError):
    """The caller's certificate does not allow access to this account."""

    reason = error_pb2.ERROR_REASON_ACCOUNT_NOT_ALLOWED


class RightsMissingError(PermissionDeniedError):
    """The principal lacks a right that the call needs."""

    reason = error_pb2.ERROR_REASON_RIGHTS_MISSING


class SenderNotAllowedError(PermissionDeniedError):
    """The account or the principal may not send mail from this address."""

    reason = error_pb2.ERROR_REASON_SENDER_NOT_ALLOWED


class UnauthenticatedError(MailraftError):
    """The caller could not be authenticated."""

    code = grpc.StatusCode.UNAUTHENTICATED


class CredentialsMissingError(UnauthenticatedError):
    """A client certificate or token is required, but none was sent."""

    reason = error_pb2.ERROR_REASON_CREDENTIALS_MISSING


class CredentialsInvalidError(UnauthenticatedError):
    """The credentials are expired, not yet valid, or not signed by a trusted authority."""

    reason = error_pb2.ERROR_REASON_CREDENTIALS_INVALID


class LoginFailedError(UnauthenticatedError):
    """The account does not exist, or the password is wrong."""

    reason = error_pb2.ERROR_REASON_LOGIN_FAILED


class CertificateRevokedError(UnauthenticatedError):
    """An operator has revoked the certificate."""

    reason = error_pb2.ERROR_REASON_CERTIFICATE_REVOKED


class DataLossError(MailraftError):
    """Stored data is corrupt; notify the operator."""

    code = grpc.StatusCode.DATA_LOSS


class BlobCorruptError(DataLossError):
    """The blob is corrupt on every replica that could be reached."""

    reason = error_pb2.ERROR_REASON_BLOB_CORRUPT
    detail_type = error_pb2.BlobCorrupt


class TimedOutError(MailraftError):
    """The deadline expired.

    If the error has no reason, it came from gRPC itself, and the outcome of the request is unknown.
    """

    code = grpc.StatusCode.DEADLINE_EXCEEDED
    retryable = True


class DeadlineExceededError(TimedOutError):
    """The deadline expired before the request was executed; nothing was changed."""

    reason = error_pb2.ERROR_REASON_DEADLINE_EXCEEDED


class UnimplementedError(MailraftError):
    """This server does not support the call or the option."""

    reason = error_pb2.ERROR_REASON_NOT_IMPLEMENTED
    code = grpc.StatusCode.UNIMPLEMENTED


# A server that is older than a method leaves the response to gRPC, which sends no reason.
_by_code[grpc.StatusCode.UNIMPLEMENTED] = UnimplementedError


class InternalError(MailraftError):
    """The server encountered an internal error; the metadata has the incident ID for its log."""

    reason = error_pb2.ERROR_REASON_INTERNAL_ERROR
    code = grpc.StatusCode.INTERNAL
