"""Tests the permissions and domains of certificates, without a network."""

import pytest

from mailraft.router.core.methods import METHODS
from mailraft.v1 import batch_pb2, blob_pb2, delivery_pb2, document_pb2, login_pb2
from mailraft.wire import documents, errors
from mailraft.wire.server import access, account_scope, permissions, privileges
from mailraft.wire.server.access import Principal, Role
from mailraft.wire.server.account_scope import ALL, AccountScope, filter_request
from mailraft.wire.server.privileges import LIMITED_UNIT

SCOPE = AccountScope(domains=account_scope.normalize_domains(["Example.ORG", "bücher.example"]))
LIST_ACCOUNTS = "/mailraft.v1.AccountService/ListAccounts"
SEND = "/mailraft.v1.SubmissionService/SendMessage"
ROUTER = Principal(Role.ROUTER, "router")


@pytest.fixture(autouse=True)
def reset_caller():
    """Keep the caller of one test out of the next."""
    yield
    access.set_caller(None)


def _is_allowed(request, names):
    try:
        filter_request("", request, ALL, permissions.parse(names.split()))
    except errors.MethodNotAllowedError:
        return False
    return True


def test_a_domain_matches_only_its_own_spellings():
    """Letter case and encoding do not matter, but similar names and subdomains are outside."""
    inside = "a@EXAMPLE.org @example.org $group:a@example.org a@BÜCHER.example"
    for name in (*inside.split(), "a@xn--bcher-kva.example"):
        assert name in SCOPE
    similar = "a@notexample.org a@sub.example.org a@example.org.test a@ex\u0430mple.org"
    for name in (*similar.split(), "a@example.org@b.test", '"a@example.org"', "example.org", ""):
        assert name not in SCOPE


@pytest.mark.parametrize(
    ("unit", "uris"),
    [
        ("service", "permissions/read"),
        ("operator", "domains/example.org"),
        (LIMITED_UNIT, ""),
        (LIMITED_UNIT, "permissions/fly"),
        (LIMITED_UNIT, "permissions/read domain/example.org"),
        (LIMITED_UNIT, "permissions/read permissions/all"),
        (LIMITED_UNIT, "domains/"),
    ],
)
def test_a_limit_that_could_be_ignored_is_invalid(unit, uris):
    """A certificate is refused if this or an older release would overlook one of its limits."""
    certificate = {
        "subject": [[("organizationalUnitName", unit), ("commonName", "a")]],
        "subjectAltName": [("URI", f"mailraft:{each}") for each in uris.split()],
    }
    with pytest.raises(errors.CredentialsInvalidError):
        access.authenticate_certificate(certificate)


@pytest.mark.parametrize("role", Role)
def test_no_role_may_send_by_default(role):
    """The certificates of earlier releases gain no right to send."""
    with pytest.raises(errors.MethodNotAllowedError):
        access.authorize_method(SEND, Principal(role, "old"), ())


@pytest.mark.parametrize("path", [LIST_ACCOUNTS, SEND])
def test_a_forwarded_call_keeps_all_limits(path):
    """The second server restores the caller, and refuses it without its privileges."""
    scope = AccountScope(("a b*",), SCOPE.domains)
    caller = Principal(Role.SERVICE, "desk", scope, permissions.parse(["read", "send"]))
    access.set_caller(caller)
    metadata = access.build_forwarding_metadata(path)
    assert access.authorize_method(path, ROUTER, metadata) == caller
    assert metadata[0] == (access.PRINCIPAL_KEY, f"{privileges.LIMITED_UNIT}/desk")
    with pytest.raises(errors.MethodNotAllowedError):
        access.authorize_method(path, ROUTER, metadata[:1])
    widened = [(access.PRIVILEGES_KEY, "mailraft:permissions/all")]
    assert access.authorize_method(path, caller, widened) == caller


def test_a_call_that_needs_the_scope_is_never_batched():
    """A router's batch has no caller, so a handler could not apply the scope to its items."""
    assert account_scope.SCOPED_PATHS.isdisjoint(account_scope.BATCH_ITEM_PATHS.values())
    assert not any(METHODS[path].coalesced for path in account_scope.SCOPED_PATHS)


def test_changing_mail_changes_no_document_of_mailraft():
    """Every kind of account data is protected, also where its change accompanies an append."""
    patterns = [pattern for kind in documents.KINDS for pattern in kind.patterns]
    names = [f"{each}a/b" if each.endswith("/") else each for each in patterns]
    for name in (*names, "a/b"):
        changes = [{"name": name, "put": {}}]
        for request in (
            document_pb2.WriteDocumentsRequest(account_id="$web", changes=changes),
            delivery_pb2.AppendMessagesRequest(account_id="$web", document_changes=changes),
        ):
            assert _is_allowed(request, "read modify deliver login") == (name == "a/b"), name


def test_provisioning_reaches_no_mail_through_documents():
    """Queued mail cannot be read or written, and a script cannot be activated."""
    for name in ("queue/smtp/1/0", "sieve/active", "", "shares/a"):
        for request in (
            document_pb2.GetDocumentsRequest(names=["shares/b", name]),
            document_pb2.ListDocumentsRequest(prefix=name, with_content=True),
            document_pb2.WriteDocumentsRequest(changes=[{"name": name, "put": {}}]),
        ):
            assert _is_allowed(request, "provision") == (name == "shares/a")


def test_only_provisioning_exceeds_a_quota():
    """The rule also holds for the header of an upload."""
    request = delivery_pb2.AppendMessagesRequest(ignore_quota=True)
    assert not _is_allowed(request, "modify")
    assert _is_allowed(request, "modify provision")
    access.set_caller(Principal(Role.SERVICE, "mx", ALL, permissions.parse(["deliver"])))
    with pytest.raises(errors.MethodNotAllowedError):
        access.check_stream_request(blob_pb2.UploadHeader(ignore_quota=True))


def test_a_batch_loses_only_its_forbidden_items():
    """A client combines unrelated calls, so one denial must not fail the others."""
    items = [{"delete_account": {}}, {"get_message": {}}, {"deliver_messages": {}}]
    request = batch_pb2.ExecuteRequest(items=items)
    filtered = filter_request("", request, ALL, permissions.parse(["read"]))
    assert filtered.request == batch_pb2.ExecuteRequest(items=items[1:2])


def test_a_lookup_hides_the_names_of_other_domains():
    """The account `ada` is outside every domain, in a separate call and in a batch."""
    request = login_pb2.LookUpNameRequest(account_id="ada", address="ada@example.org")
    own = {"address_spellings": ["Ada@example.org"]}
    found = {"account": {}, "state": "1", "deleted_time_ms": 1, "name_spellings": ["Ada"], **own}
    response = filter_request("", request, SCOPE).merge_denials(
        login_pb2.LookUpNameResponse(**found)
    )
    assert response == login_pb2.LookUpNameResponse(**own)
    batch = filter_request("", batch_pb2.ExecuteRequest(items=[{"look_up_name": request}]), SCOPE)
    merged = batch.merge_denials(batch_pb2.ExecuteResponse(results=[{"look_up_name": found}]))
    assert merged.results[0].look_up_name == response
