"""An account with shared and hidden mailboxes, and plain gRPC calls on behalf of principals."""

import itertools
from types import SimpleNamespace

import grpc
from google.protobuf import message_factory

from mailraft.client import MailboxRole, NewMessage
from mailraft.client.ids import request_ids
from mailraft.v1 import common_pb2, error_pb2, rights_pb2
from mailraft.wire import method_policies, principals, tokens
from plain_stubs import decode_rpc_error

METHODS = {
    method.descriptor.name: (path, method.descriptor)
    for path, method in method_policies.load_methods(method_policies.PUBLIC_PACKAGE).items()
}
INCARNATION = tokens.encode_incarnation(0, 1)
SECRET = b"Message-ID: <first@x>\r\nSubject: secret word\r\n\r\nA secret word.\r\n"
PUBLIC = b"References: <first@x>\r\nSubject: public word\r\n\r\nA public word.\r\n"
_numbers = itertools.count()


def make_name():
    """Return a name that has not been used yet."""
    return f"name{next(_numbers)}@example.org"


def make_principal(name="bob@example.org", incarnation=INCARNATION, groups=()):
    """Return a principal, whose account need not exist."""
    return common_pb2.Principal(account_id=name, incarnation=incarnation, groups=groups)


def make_grant(mailbox_id, rights, name="bob@example.org", incarnation=INCARNATION, **fields):
    """Return a grant to the principal that make_principal() returns for the same name."""
    grantee = common_pb2.Grantee(kind="GRANTEE_KIND_ACCOUNT", name=name, incarnation=incarnation)
    return rights_pb2.Grant(mailbox_id=mailbox_id, grantee=grantee, rights=rights, **fields)


class SharedAccountSample:
    """A new account with the mailboxes `shared`, `target` and `hidden`, each with one message.

    All messages are in one thread, which begins in `hidden`. Nothing is granted yet.
    """

    def __init__(self, client):
        self.client, self.name = client, make_name()
        self.incarnation = client.create_account(self.name).incarnation
        self.state = client.session.state_of(self.name)
        self.hidden = self._add_mailbox("secret", MailboxRole.DRAFTS, SECRET, ["secret"])
        self.shared = self._add_mailbox("shared", MailboxRole.ARCHIVE, PUBLIC, [])
        self.target = self._add_mailbox("target", MailboxRole.TRASH, PUBLIC, [])

    def grant(self, mailbox, rights):
        """Replace Bob's rights in a mailbox, or with None in the account, and return his view."""
        self.client.set_rights(self.name, [make_grant(mailbox.id if mailbox else "", rights)])
        return self.client.for_principal(make_principal())

    def _add_mailbox(self, name, role, raw, keywords):
        mailbox = self.client.create_mailbox(self.name, name, role=role)
        new = NewMessage(raw, keywords=keywords)
        [message] = self.client.append(self.name, [new], mailbox=mailbox.id)
        validity = mailbox.uid_validity
        return SimpleNamespace(
            account=self,
            id=mailbox.id,
            name=name,
            role=int(role),
            uids=common_pb2.UidSet(mailbox_id=mailbox.id, uid_validity=validity, ranges=[1, 1]),
            message=message.message_id,
            blob=message.blob_id,
            thread=message.thread_id,
        )


def build_request(rpc, account_id, principal, fields):
    """Return the request of an RPC, or the first message of its stream."""
    request = message_factory.GetMessageClass(METHODS[rpc][1].input_type)(**fields)
    inner = request.header if rpc == "UploadBlob" else request
    for name, value in (("account_id", account_id), ("request_id", request_ids.next())):
        if hasattr(inner, name):
            setattr(inner, name, value)
    getattr(inner, principals.find_options_field(inner.DESCRIPTOR)).principal.CopyFrom(principal)
    return request


def call_stub(channel, rpc, request):
    """Make a call, and return "OK" and the first response, or the reason and the error."""
    path, method = METHODS[rpc]
    requests = [request]
    if rpc == "UploadBlob":
        requests.append(type(request)(chunk={"data": PUBLIC}))
    parse = message_factory.GetMessageClass(method.output_type).FromString
    arguments = path, type(request).SerializeToString, parse
    try:
        if method.client_streaming or method.server_streaming:
            response, *_ = channel.stream_stream(*arguments)(iter(requests), timeout=20)
        else:
            response = channel.unary_unary(*arguments)(request, timeout=20)
    except grpc.RpcError as error:
        rejection = decode_rpc_error(error)
        return rejection.reason or rejection.code, rejection
    if rpc == "Watch" and response.HasField("end"):
        reason = error_pb2.ErrorReason.Name(response.end.reason)
        return reason.removeprefix("ERROR_REASON_"), response
    return "OK", response
