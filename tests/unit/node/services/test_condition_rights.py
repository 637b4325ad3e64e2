"""Every search condition has a rule for the grantee of one mailbox, in each call with a filter.

A condition that depends only on the message belongs in MESSAGE_CONDITIONS of read_rules.py. Any
other could reveal hidden mail, so it needs the right to read the whole account.
"""

import grpc
import pytest

from mailraft.client import Client
from mailraft.v1 import search_pb2
from mailraft.wire import feature_levels
from served_node import serve_node
from shared_account import METHODS, SharedAccountSample, build_request, call_stub, make_principal

SCANS = {"ListMessages", "SearchMessages"}
# These calls use an index of the readable mailboxes, so hidden mail cannot affect their results.
QUERIES = {"QueryMessages", "ListQueryChanges"}
ALL_CALLS = SCANS | QUERIES


def list_conditions(mailbox):
    """Return a value for each condition, and the calls in which the grantee may use it."""
    inner = {"filters": [{"has_keyword": "x"}]}
    return {
        "all_of": (inner, ALL_CALLS),
        "any_of": (inner, ALL_CALLS),
        "none_of": (inner, ALL_CALLS),
        "in_mailbox_id": (mailbox.id, ALL_CALLS),
        "uid_set": (mailbox.uids, ALL_CALLS),
        "has_keyword": ("x", ALL_CALLS),
        "not_keyword": ("x", ALL_CALLS),
        "deleted": (True, ALL_CALLS),
        "size_min_bytes": (1, ALL_CALLS),
        "size_below_bytes": (1, ALL_CALLS),
        "received": ({"from_ms": 1}, ALL_CALLS),
        "saved": ({"from_ms": 1}, ALL_CALLS),
        "sent": ({"from_ms": 1}, ALL_CALLS),
        "header": ({"name": "subject", "value": "word"}, ALL_CALLS),
        "text": ({"value": "word"}, ALL_CALLS),
        "search": ({"text": "word"}, ALL_CALLS),
        "has_attachment": (True, ALL_CALLS),
        "ids": ({"ids": [mailbox.message]}, ALL_CALLS),
        "modseq_min": (1, ALL_CALLS - {"ListQueryChanges"}),
        "in_other_than": ({"ids": [mailbox.id]}, QUERIES),
        "thread_id": (mailbox.thread, QUERIES),
        "all_in_thread_have_keyword": ("x", QUERIES),
        "some_in_thread_have_keyword": ("x", QUERIES),
        "none_in_thread_have_keyword": ("x", QUERIES),
    }


@pytest.fixture(scope="module")
def sample(tmp_path_factory):
    """Yield an account with a shared and a hidden mailbox, and a channel to its node."""
    with (
        serve_node(tmp_path_factory.mktemp("node")) as address,
        Client(address, insecure=True) as client,
        grpc.insecure_channel(address) as channel,
    ):
        account = SharedAccountSample(client)
        account.grant(account.shared, "lr")
        yield account, channel


def list_permitted_calls(sample, condition):
    """Return the calls that do not deny the grantee a search of the shared mailbox."""
    account, channel = sample
    principal = make_principal()
    listing = build_request("ListMailboxes", account.name, principal, {})
    state = call_stub(channel, "ListMailboxes", listing)[1].state
    search = {"mailbox_id": account.shared.id, "filter": condition}
    requests = dict.fromkeys(SCANS, search)
    requests["QueryMessages"] = {"query": search}
    requests["ListQueryChanges"] = {"query": search, "since_state": state}
    permitted = set()
    for rpc, fields in requests.items():
        reason, _ = call_stub(channel, rpc, build_request(rpc, account.name, principal, fields))
        if reason not in ("RIGHTS_MISSING", "MAILBOX_NOT_FOUND"):
            # ListMessages serves only the conditions that need no body.
            assert reason == "OK" or (rpc, reason) == ("ListMessages", "FILTER_UNSUPPORTED"), (
                rpc,
                reason,
            )
            permitted.add(rpc)
    return permitted


def test_every_condition_has_a_rule(sample):
    """The rule also applies below each operator."""
    conditions = list_conditions(sample[0].shared)
    assert conditions.keys() == set(search_pb2.MessageFilter.DESCRIPTOR.fields_by_name)
    for name, (value, calls) in conditions.items():
        condition = {name: value}
        nested = condition
        for operator in ("all_of", "any_of", "none_of"):
            nested = {operator: {"filters": [{"deleted": True}, nested, {"deleted": False}]}}
        assert list_permitted_calls(sample, condition) == calls, name
        assert list_permitted_calls(sample, nested) == calls, name


def test_no_condition_names_a_hidden_mailbox(sample):
    """The result would show whether the mailbox exists, and which messages it has."""
    hidden = sample[0].hidden
    assert not list_permitted_calls(sample, {"in_mailbox_id": hidden.id})
    assert not list_permitted_calls(sample, {"uid_set": hidden.uids})


def test_every_call_with_a_filter_is_covered():
    """A new RPC that takes a filter must be added to this module."""
    message_filter = search_pb2.MessageFilter.DESCRIPTOR
    with_filter = {
        rpc
        for rpc, (_, method) in METHODS.items()
        if message_filter in feature_levels.reachable(method.input_type)
    }
    assert with_filter == ALL_CALLS | {"Execute"}  # A batch consists of other calls.
