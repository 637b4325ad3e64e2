"""Tests the rows of threads, and opening, flagging and moving a thread, for owners and grantees."""

from contextlib import closing

import grpc
import pytest

from mailraft.client import Client, MailboxRole, NewMessage, errors
from mailraft.client.ids import request_ids
from mailraft.node.mailstore.queries import changes
from mailraft.node.query_index import cache
from mailraft.node.query_index.table_files import TableFiles
from mailraft.node.services import base
from mailraft.node.services.reading import blob_source
from mailraft.v1 import batch_pb2, common_pb2, rights_pb2, search_pb2
from mailraft.v1.common_pb2 import TRASH_FILTER_INCLUDE, TRASH_FILTER_ONLY, ThreadSelector
from mailraft.wire import feature_levels, limits, tokens
from served_node import serve_node
from shared_account import call_stub, make_grant, make_name, make_principal

SALES = common_pb2.Grantee(kind="GRANTEE_KIND_GROUP", name="sales")


@pytest.fixture(scope="module")
def address(tmp_path_factory):
    """Run a node, and yield its address."""
    with serve_node(tmp_path_factory.mktemp("threads")) as served:
        yield served


@pytest.fixture
def desk(address):
    """Yield a new account."""
    with Client(address, insecure=True) as client:
        yield HelpDesk(client)


class HelpDesk:
    """An account with the usual mailboxes. A message has one word as its ID, sender and text."""

    def __init__(self, mail):
        self.mail = mail
        self.name = make_name()
        mail.create_account(self.name)
        self.inbox = mail.get_mailbox(self.name, "INBOX").id
        self.sent = mail.create_mailbox(self.name, "Sent", role=MailboxRole.SENT).id
        self.trash = mail.create_mailbox(self.name, "Trash", role=MailboxRole.TRASH).id
        self.done = mail.create_mailbox(self.name, "Done").id
        self.bob = mail.for_principal(make_principal())

    def add(self, mailbox, word, parents="", keywords=()):
        references = " ".join(f"<{each}@x>" for each in parents.split())
        header = f"Message-ID: <{word}@x>\r\nReferences: {references}\r\nFrom: {word}@x\r\n"
        message = NewMessage(f"{header}\r\n{word}".encode(), keywords)
        return self.mail.append(self.name, [message], mailbox)[0]

    def add_conversation(self):
        """Store a question, its answer and a trashed reply, and return their thread's ID."""
        self.add(self.inbox, "question", keywords=["$seen"])
        self.add(self.sent, "answer", "question", ["$seen"])
        return self.add(self.trash, "away", "answer", ["$flagged"]).thread_id

    def grant(self, mailbox, rights="lrswite"):
        self.mail.set_rights(self.name, [make_grant(mailbox, rights)])

    def query(self, mailbox, client=None, **options):
        client = client or self.mail
        return client.query_messages(self.name, mailbox, collapse_threads=True, **options)

    def update(self, state, client=None):
        client = client or self.mail
        return client.list_query_changes(self.name, collapse_threads=True, since_state=state)

    def open(self, thread_id, client=None, **options):
        return (client or self.mail).get_display_thread(self.name, thread_id, **options)

    def list_words(self, mailbox, **condition):
        page = self.mail.query_messages(
            self.name, mailbox, only=search_pb2.MessageFilter(**condition) if condition else None
        )
        return sorted(each.message.derived.preview for each in page.rows)


def _list_texts(page):
    return [part.text for each in page.messages for part in each.text_body]


def _summarize(rows):
    [thread] = [each.thread for each in rows]
    senders = [each.mailbox for each in thread.participants]
    return thread.unread_messages, thread.flagged, thread.preview, senders


def test_rows_keep_the_trash_apart(desk):
    """The Trash and the other mailboxes each show their own part of a thread."""
    desk.add_conversation()
    outside = 0, False, "answer", ["answer", "question"]
    assert _summarize(desk.query(desk.inbox).rows) == outside
    assert _summarize(desk.query(desk.trash).rows) == (1, True, "away", ["away"])
    elsewhere = search_pb2.MessageFilter(in_other_than={"ids": [desk.trash]})
    assert _summarize(desk.query(None, only=elsewhere).rows) == outside
    assert desk.query(None).rows[0].thread.total_messages == 3


def test_rows_change_with_the_role_of_the_trash(desk):
    """A row is reported when a mailbox loses or gains the role, although no message changes."""
    desk.add_conversation()
    state = desk.query(desk.inbox).state
    for role, preview in ((MailboxRole.NONE, "away"), (MailboxRole.TRASH, "answer")):
        desk.mail.update_mailbox(desk.name, desk.trash, role=role)
        update = desk.update(state)
        assert [each.thread.preview for each in update.added] == [preview]
        assert update.removed_ids == [update.added[0].message.id]
        state = update.state


def test_opening_a_thread(desk):
    """A thread opens with the same messages that its row describes."""
    thread_id = desk.add_conversation()
    page = desk.open(thread_id)
    assert _list_texts(page) == ["question", "answer"]
    assert (page.total_messages, page.omitted_messages, page.next_page_token) == (2, 1, "")
    assert _list_texts(desk.open(thread_id, trash=TRASH_FILTER_ONLY)) == ["away"]
    everything = desk.open(thread_id, trash=TRASH_FILTER_INCLUDE, newest_first=True)
    assert _list_texts(everything) == ["away", "answer", "question"]
    assert _list_texts(desk.open(desk.add(desk.trash, "alone").thread_id)) == ["alone"]
    for unknown in ("Tvv", "Tfvvvvvvvvvvvv", "T0", "?"):
        with pytest.raises(errors.MessageNotFoundError):
            desk.open(unknown)


def test_a_full_page_continues_after_its_last_message(desk, monkeypatch):
    """A page ends at the size of a response, and its token outlives the last message."""
    thread_id = desk.add_conversation()
    monkeypatch.setattr(base, "REPLY_MAX_BYTES", 100)
    page = desk.open(thread_id)
    assert _list_texts(page) == ["question"]
    desk.mail.expunge_messages(desk.name, [page.messages[0].message.id])
    assert _list_texts(desk.open(thread_id, page_token=page.next_page_token)) == ["answer"]
    with pytest.raises(errors.BadPageTokenError):
        desk.open(thread_id, page_token=page.next_page_token, newest_first=True)


@pytest.mark.parametrize("error", [errors.BlobCorruptError, errors.ColdStorageUnavailableError])
def test_an_unreadable_body_fails_only_its_message(desk, monkeypatch, error):
    """The message keeps its place and its metadata, and says why its body is missing."""
    broken = desk.add(desk.inbox, "question")
    desk.add(desk.sent, "answer", "question")
    read_local = blob_source.read_local

    def read_or_fail(replica, row, call):
        if blob_source.format_blob_id(row) == broken.blob_id:
            raise error("the cause")
        return read_local(replica, row, call)

    monkeypatch.setattr(blob_source, "read_local", read_or_fail)
    page = desk.open(broken.thread_id)
    first, second = page.messages
    assert (first.message.id, first.error_reason) == (broken.message_id, error.reason)
    assert "the cause" in first.error
    assert (_list_texts(page), second.error) == (["answer"], "")


def test_a_batch_displays_messages(desk, address):
    """Each GetDisplayMessage of a batch has its own result."""
    ids = [desk.add(desk.inbox, "question").message_id, "Mvv"]
    items = [{"get_display_message": {"account_id": desk.name, "message_id": each}} for each in ids]
    with grpc.insecure_channel(address) as channel:
        _, response = call_stub(channel, "Execute", batch_pb2.ExecuteRequest(items=items))
    found, missing = response.results
    assert found.get_display_message.text_body[0].text == "question"
    assert missing.error.code == grpc.StatusCode.NOT_FOUND.value[0]


def test_sent_and_trashed_mail_moves_only_on_request(desk):
    """A thread can be filed, trashed and restored without displacing its Sent copies."""
    thread = ThreadSelector(thread_id=desk.add_conversation())
    desk.mail.move_messages(desk.name, thread, desk.done)
    assert desk.list_words(desk.done) == ["question"]
    desk.mail.move_messages(desk.name, thread, MailboxRole.TRASH)
    assert desk.mail.move_messages(desk.name, thread, "INBOX").not_found_ids == [thread.thread_id]
    desk.mail.move_messages(desk.name, thread, "INBOX", source=desk.trash)
    assert desk.list_words(desk.inbox) == ["away", "question"]
    assert desk.list_words(desk.sent) == ["answer"]


@pytest.mark.parametrize("step_size", [2, 1000])
def test_a_retry_ignores_the_growth_of_a_thread(desk, monkeypatch, step_size):
    """A thread is changed in bounded steps, and a retry repeats their responses."""
    thread = ThreadSelector(thread_id=desk.add_conversation())
    for word in "abc":
        desk.add(desk.inbox, word, "question")
    monkeypatch.setattr(limits, "MESSAGES_PER_COMMAND_MAX", step_size)
    flag = {"request_id": request_ids.next(), "add": ["work"]}
    move = {"request_id": request_ids.next(), "to": desk.done}
    changed = desk.mail.modify_keywords(desk.name, thread, **flag).changed
    moved = desk.mail.move_messages(desk.name, thread, **move).moved
    assert len({each.modseq for each in changed}) == (3 if step_size == 2 else 1)
    desk.add(desk.inbox, "late", "question")
    assert desk.mail.modify_keywords(desk.name, thread, **flag).changed == changed
    assert desk.mail.move_messages(desk.name, thread, **move).moved == moved
    assert desk.list_words(None, not_keyword="work") == ["away", "late"]
    assert desk.list_words(desk.inbox) == ["late"]


@pytest.mark.parametrize("is_owner", [True, False])
def test_the_ids_of_merged_threads_resolve(desk, is_owner):
    """Both former IDs open and flag the entire thread."""
    desk.grant(desk.inbox)
    client = desk.mail if is_owner else desk.bob
    ids = [desk.add(desk.inbox, word).thread_id for word in "ab"]
    desk.add(desk.inbox, "c", "a b")
    [row] = desk.query(desk.inbox, client).rows
    for thread_id, thread in zip(ids, client.get_threads(desk.name, ids), strict=True):
        assert (thread.id, thread.merged_into_id or thread.id) == (thread_id, row.thread.id)
        page = desk.open(thread_id, client)
        assert (page.thread_id, _list_texts(page)) == (row.thread.id, ["a", "b", "c"])
        client.modify_keywords(desk.name, ThreadSelector(thread_id=thread_id), add=[thread_id])
        assert desk.list_words(None, has_keyword=thread_id) == ["a", "b", "c"]


def test_invalid_selectors_are_refused(desk):
    """No call ignores a thread selector or a part of it."""
    thread = ThreadSelector(thread_id=desk.add_conversation())
    for call in (desk.mail.expunge_messages, desk.mail.get_messages, desk.mail.update_memberships):
        with pytest.raises(errors.BadFieldError, match="messages"):
            call(desk.name, thread)
    for field, value in (("thread_id", ""), ("trash", 9), ("cursor", "?")):
        invalid = ThreadSelector(**{"thread_id": thread.thread_id, field: value})
        with pytest.raises(errors.BadFieldError, match=field):
            desk.mail.move_messages(desk.name, invalid, desk.done)


def test_hidden_mail_changes_no_response(desk):
    """Hidden mail that precedes, answers or links a grantee's threads has no effect on them."""
    hidden = desk.add(desk.done, "secret")
    desk.add(desk.inbox, "a", "secret", ["$seen"])
    desk.add(desk.inbox, "b", keywords=["$seen"])
    desk.grant(desk.inbox)
    first = desk.query(desk.inbox, desk.bob)
    ids = [each.thread.id for each in first.rows]
    flagged = search_pb2.MessageFilter(some_in_thread_have_keyword="$flagged")

    def observe():
        update = desk.update(first.state, desk.bob)
        results = [
            *desk.query(None, desk.bob).rows,
            *desk.bob.query_messages(desk.name).rows,
            *desk.bob.query_messages(desk.name, None).rows,
            *desk.bob.query_messages(desk.name, only=flagged).rows,
            *desk.query(desk.inbox, desk.bob, only=flagged).rows,
            *(each for thread_id in ids for each in desk.open(thread_id, desk.bob).messages),
        ]
        for each in results:
            each.message.ClearField("modseq")
        return [
            *results,
            *update.added,
            *update.removed_ids,
            *desk.bob.list_changes(desk.name, first.state).changes,
            *desk.bob.get_threads(desk.name, [*ids, hidden.thread_id]),
            *desk.bob.list_mailboxes(desk.name, thread_counts=True),
        ]

    expected = observe()
    assert hidden.thread_id not in ids
    link = desk.add(desk.sent, "link", "a b", ["$flagged"])
    assert desk.query(desk.inbox).total == 1
    assert observe() == expected
    desk.mail.move_messages(desk.name, [link.message_id], desk.trash, source=desk.sent)
    desk.mail.copy_messages(desk.name, [first.rows[0].message.id], desk.trash)
    assert observe() == expected
    desk.mail.delete_mailbox(desk.name, desk.done, force=True)
    assert observe() == expected


@pytest.mark.parametrize("copies", [1, 2], ids=["shared thread moves", "hidden thread moves"])
def test_a_reply_does_not_reveal_a_hidden_message_id(desk, copies):
    """Neither MODSEQs nor the pages of ListChanges show whether a reply has caused a merge."""

    def observe(account, guess):
        first = tokens.parse_message_id(account.add(account.done, "secret").message_id)
        account.grant(account.inbox)
        for _ in range(copies):
            account.add(account.inbox, "a")
        state = account.query(account.inbox, account.bob).state
        account.add(account.inbox, "b", f"a {guess}")
        page = account.bob.list_changes(account.name, state, page_size=1)
        position = tokens.decode_state(page.new_state).position
        modseqs = [each.modseq for each in account.bob.list_messages(account.name).messages]
        for change in page.changes:  # Each account counts its messages from another number.
            for ids in (change.created, change.updated, change.destroyed):
                ids[:] = [f"{each[0]}{int(each[1:], 32) - first}" for each in ids]
        return modseqs, list(page.changes), position

    assert observe(desk, "secret") == observe(HelpDesk(desk.mail), "unknown")


def test_a_thread_reference_does_not_reveal_a_hidden_link(desk):
    """A rename gives one reference to a whole thread, even if only hidden mail connects it."""
    headers = (b"Message-ID: <a@x>", b"Message-ID: <b@x>", b"Subject: no ID")
    copies = [NewMessage(each + b"\r\n\r\n", thread_reference="t@x") for each in headers]
    desk.mail.append(desk.name, copies)
    desk.grant(desk.inbox)
    assert desk.query(desk.inbox).total == 1
    assert desk.query(desk.inbox, desk.bob).total == 3


def test_a_hidden_merge_is_not_reported_to_a_watch(desk):
    """A hidden message that joins two shared threads is no change of the shared mailbox."""
    desk.grant(desk.inbox)
    desk.grant(desk.done)
    desk.add(desk.inbox, "a")
    desk.add(desk.inbox, "b")
    state = desk.query(desk.inbox, desk.bob).state
    desk.add(desk.sent, "link", "a b")
    desk.add(desk.done, "other")
    with closing(desk.bob.watch({desk.name: state})) as events:
        event = next(each.change for each in events if each.change.mailboxes)
    assert [each.mailbox_id for each in event.mailboxes] == [desk.done]


@pytest.mark.parametrize("removal", ["move", "expunge", "relabel"])
def test_a_grantee_learns_only_of_its_own_removed_messages(desk, removal):
    """A command on shared and hidden messages never puts a hidden ID into the grantee's changes."""
    shared = desk.add(desk.inbox, "a")
    ids = [shared.message_id, desk.add(desk.done, "secret", "a").message_id]
    desk.grant(desk.inbox)
    state = desk.query(desk.inbox, desk.bob).state
    if removal == "relabel":
        desk.mail.update_memberships(desk.name, ids, add=[desk.trash], remove=[desk.inbox])
        with pytest.raises(errors.StateTooOldError):
            desk.update(state, desk.bob)
        return
    if removal == "move":
        desk.mail.move_messages(desk.name, ThreadSelector(thread_id=shared.thread_id), desk.trash)
    else:
        desk.mail.expunge_messages(desk.name, ids)
    assert desk.update(state, desk.bob).removed_ids == ids[:1]
    named = []
    more = True
    while more:
        page = desk.bob.list_changes(desk.name, state, page_size=1)
        named += [key for each in page.changes for key in (*each.updated, *each.destroyed)]
        state = page.new_state
        more = page.more
    assert sorted(named) == [desk.inbox, shared.message_id]


def test_a_grantee_scans_fewer_changes_per_page(desk, monkeypatch):
    """Hidden changes count towards that limit too, and the next page continues after them."""
    monkeypatch.setattr(changes, "TRANSLATED_CHANGES_MAX", 4)
    desk.grant(desk.inbox)
    state = desk.query(desk.inbox, desk.bob).state
    desk.add(desk.done, "a")
    desk.add(desk.done, "b")
    shared = desk.add(desk.inbox, "c")
    first = desk.bob.list_changes(desk.name, state)
    assert first.more
    assert not first.changes
    second = desk.bob.list_changes(desk.name, first.new_state)
    assert [key for each in second.changes for key in each.created] == [shared.message_id]


def test_other_rights_need_a_resynchronization(desk):
    """A state is valid only with the rights that it was read with, even if only a group differs."""
    desk.add_conversation()
    desk.grant(desk.inbox)
    grant = rights_pb2.Grant(mailbox_id=desk.sent, grantee=SALES, rights="lr")
    desk.mail.set_rights(desk.name, [grant, make_grant("", "lr", "carol")])
    member = desk.mail.for_principal(make_principal(groups=[SALES]))
    clients = [desk.bob, member, desk.mail.for_principal(make_principal("carol"))]
    for reader in clients:
        state = desk.query(desk.inbox, reader).state
        assert not desk.update(state, reader).added
        desk.mail.set_rights(desk.name, [grant], if_in_state=state)
        for other in [each for each in clients if each is not reader]:
            with pytest.raises(errors.StateTooOldError):
                desk.update(state, other)
            with pytest.raises(errors.StateTooOldError):
                other.list_changes(desk.name, state)


def test_a_grantee_changes_only_its_part_of_a_thread(desk, monkeypatch):
    """A move needs its rights in each source, and a retry outlasts a revocation."""
    thread = ThreadSelector(thread_id=desk.add(desk.inbox, "a").thread_id)
    desk.add(desk.inbox, "b", "a")
    desk.add(desk.done, "secret", "a")
    desk.grant(desk.inbox, "lrs")
    desk.grant(desk.trash, "li")
    desk.bob.modify_keywords(desk.name, thread, add=["$seen"])
    assert desk.list_words(None, not_keyword="$seen") == ["secret"]
    with pytest.raises(errors.RightsMissingError):
        desk.bob.move_messages(desk.name, thread, desk.trash)
    desk.grant(desk.inbox)
    with monkeypatch.context() as patch:
        patch.setattr(limits, "MESSAGES_PER_COMMAND_MAX", 1)
        with pytest.raises(errors.LimitReachedError):
            desk.bob.move_messages(desk.name, thread, desk.trash)
    move = {"request_id": request_ids.next(), "to": desk.trash}
    moved = desk.bob.move_messages(desk.name, thread, **move).moved
    assert desk.list_words(desk.trash) == ["a", "b"]
    desk.grant(desk.inbox, "")
    assert desk.bob.move_messages(desk.name, thread, **move).moved == moved


def test_a_grantee_never_gets_the_saved_table(desk, monkeypatch):
    """The file of a large account has all mailboxes, so only the owner's index may use it."""
    desk.add_conversation()
    desk.grant(desk.inbox)
    saved = []
    update = cache.QueryCache.update

    def update_and_save(self, index, *arguments):
        is_current = yield from update(self, index, *arguments)
        saved.append((index.table.copy_without_expunged(), index.progress))
        return is_current

    with monkeypatch.context() as patch:
        patch.setattr(cache.QueryCache, "update", update_and_save)
        desk.query(None)
    monkeypatch.setattr(cache, "LARGE_ACCOUNT_MESSAGES", 1)
    monkeypatch.setattr(TableFiles, "load", lambda *_: saved[-1])
    assert _summarize(desk.query(None, desk.bob).rows) == (0, False, "question", ["question"])


@pytest.mark.slow
def test_older_nodes_receive_nothing_new(tmp_path):
    """Before the upgrade is finalized, there are neither thread commands nor new state tokens."""
    with (
        serve_node(tmp_path, feature_levels.THREAD_WRITES - 1) as address,
        Client(address, insecure=True) as client,
    ):
        desk = HelpDesk(client)
        thread = ThreadSelector(thread_id=desk.add_conversation())
        desk.grant(desk.inbox)
        state = desk.query(desk.inbox, desk.bob).state
        assert state == desk.query(desk.inbox).state
        with pytest.raises(errors.FeatureNotEnabledError):
            desk.update(state, desk.bob)
        with pytest.raises(errors.FeatureNotEnabledError):
            desk.bob.list_changes(desk.name, state)
        with pytest.raises(errors.FeatureNotEnabledError):
            client.modify_keywords(desk.name, thread, add=["$seen"])


def test_a_thread_of_a_grantee_splits_when_its_link_is_expunged(desk):
    """Only the messages that a grantee can still see connect its threads."""
    desk.grant(desk.inbox)
    desk.add(desk.inbox, "a")
    desk.add(desk.inbox, "b")
    link = desk.add(desk.inbox, "link", "a b")
    assert desk.query(desk.inbox, desk.bob).total == 1
    desk.mail.expunge_messages(desk.name, [link.message_id])
    assert desk.query(desk.inbox, desk.bob).total == 2
