"""Tests search strings and snippets in the calls of a real node."""

import pytest

from mailraft.client import Client, Recipient, errors
from mailraft.node.services.reading import snippets
from mailraft.v1.search_pb2 import MessageFilter
from served_node import serve_node
from shared_account import SharedAccountSample, make_grant, make_name, make_principal


@pytest.fixture(scope="module")
def client(tmp_path_factory):
    """Run a node, and yield its client."""
    with (
        serve_node(tmp_path_factory.mktemp("search")) as address,
        Client(address, insecure=True, deadline_s=60) as connected,
    ):
        yield connected


@pytest.fixture
def account(client):
    """Return an account in which three messages of two threads are about a printer on Monday."""
    name = make_name()
    client.create_account(name)
    for header, text in [
        ("From: anna@x.example\r\nMessage-ID: <1@x>", "On Monday the printer broke."),
        ("From: ben@x.example\r\nIn-Reply-To: <1@x>", "Which printer? See you on Monday."),
        ("From: anna@x.example", "A new printer comes on Monday."),
        ("From: anna@x.example", "The printer works."),
    ]:
        client.deliver(f"{header}\r\nSubject: Help\r\n\r\n{text}\r\n".encode(), [name])
    return name


def _list_highlights(row):
    excerpt = row.snippet.body
    return [excerpt.text[each.start : each.end] for each in excerpt.matches]


def test_one_call_returns_a_page_with_its_total_and_snippets(client, account):
    """Words match in any order, together with paging, threads and other conditions."""
    search = {"search": "printer monday", "snippets": True}
    page = client.query_messages(account, None, position=2, **search)
    assert page.total == 3
    assert [*map(_list_highlights, page.rows)] == [["Monday", "printer"]]
    assert client.query_messages(account, None, collapse_threads=True, **search).total == 2
    only = MessageFilter(search={"text": "-from:anna in:INBOX newer_than:2d"})
    assert client.query_messages(account, None, only=only, **search).total == 1
    assert len(list(client.iter_search(account, only))) == 1
    with pytest.raises(errors.BadFieldError, match="IANA"):
        client.query_messages(account, time_zone="Mars/Olympus", **search)


def test_no_row_lacks_its_snippet(client, account, monkeypatch):
    """A page ends at the limit of snippets, and changes beyond it are refused."""
    monkeypatch.setattr(snippets, "SNIPPETS_MAX", 1)
    search = {"search": "printer", "snippets": True}
    page = client.query_messages(account, **search)
    assert (len(page.rows), page.limit, page.total) == (1, 1, 4)
    client.deliver(b"Subject: a\r\n\r\nPRINTER\r\n", [account])
    changes = client.list_query_changes(account, since_state=page.state, **search)
    assert [*map(_list_highlights, changes.added)] == [["PRINTER"]]
    client.deliver(b"Subject: b\r\n\r\nprinter\r\n", [account])
    with pytest.raises(errors.LimitReachedError):
        client.list_query_changes(account, since_state=page.state, **search)


def test_changes_are_refused_if_the_search_has_changed_its_meaning(client, account):
    """A renamed parent or a new day changes a list without changing any message."""
    parent = client.create_mailbox(account, "Work")
    child = client.create_mailbox(account, "Old Tickets", parent_id=parent.id)
    search = 'in:"work/old tickets"'
    state = client.query_messages(account, None, search=search).state
    client.deliver(b"Subject: a\r\n\r\n", [Recipient(account, [child.id])])
    assert (
        len(client.list_query_changes(account, None, since_state=state, search=search).added) == 1
    )
    client.update_mailbox(account, parent.id, name="Play")
    for text in (search, "newer_than:1d", "after:yesterday"):
        with pytest.raises(errors.StateTooOldError):
            client.list_query_changes(account, None, since_state=state, search=text)


def test_a_hidden_mailbox_matches_nothing(client):
    """A grantee cannot learn that a shared message is also in a hidden mailbox."""
    sample = SharedAccountSample(client)
    client.set_rights(sample.name, [make_grant(sample.shared.id, "lr", "bob")])
    client.update_memberships(sample.name, [sample.shared.message], add=[sample.hidden.id])
    grantee = client.for_principal(make_principal("bob"))

    def count(caller, mailbox):
        only = MessageFilter(search={"text": f'in:"{mailbox.name}"'})
        total = caller.query_messages(sample.name, sample.shared.id, only=only).total
        assert len([*caller.iter_search(sample.name, only, mailbox_id=sample.shared.id)]) == total
        return total

    assert count(client, sample.hidden) == 1
    assert count(grantee, sample.hidden) == 0
    assert count(grantee, sample.shared) == 1
