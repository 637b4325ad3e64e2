"""The maildrop of POP3 (RFC 1939 sections 5 to 7), with other sessions and with store failures."""

from __future__ import annotations

import asyncio
import random
import re
from itertools import pairwise

import pytest

from fuzzing import INPUTS_DEFAULT, get_input_count, get_seed, mutate_bytes
from mailraft.accounts.uidls.saved_uidls import SavedUidl, save_uidls
from mailraft.client import AsyncClient, Consistency, MessageView, PutDocument, errors
from mailraft.gateway.pop3 import listing, mail_commands, maildrop
from mailraft.gateway.pop3.transfer import MessageEncoder
from mailraft.node.services.reading.page_bodies import PageBodyReader
from mailraft.v1 import common_pb2
from managesieve_client import PASSWORD_HASH
from pop3_client import connect_pop3, is_multi_line, read_maildrop, run_pop3

MESSAGES = [b"Subject: %d\n\n.line\ntext\n" % number for number in range(1, 6)]
# This is uploaded in several parts, and has a dot at the start of every chunk of a download.
LARGE = b"Subject: large\n\n" + b".23456789abcdef\n" * 200_000


def to_crlf(raw):
    """Return a message with a CR before each bare LF."""
    return re.sub(rb"(?<!\r)\n", b"\r\n", raw)


def expect_data(raw, body_lines=None):
    """Return what a client must get for RETR, or for TOP with this number of lines."""
    lines = re.findall(rb"[^\n]*\n|[^\n]+", to_crlf(raw))
    if body_lines is not None and b"\r\n" in lines:
        lines = lines[: lines.index(b"\r\n") + 1 + body_lines]
    data = b"".join(lines)
    return data if data.endswith(b"\n") else data + b"\r\n"


async def read_inbox(store, mailbox="INBOX"):
    """Return the keywords of each message by UID."""
    messages = store.iter_messages("alice", mailbox, consistency=Consistency.LINEARIZABLE)
    return {each.memberships[0].uid: list(each.keywords) async for each in messages}


async def select(store, *uids):
    """Return the selector for some UIDs of the INBOX of alice."""
    inbox = await store.get_mailbox("alice", "INBOX")
    ranges = sorted(uids * 2)
    return common_pb2.UidSet(mailbox_id=inbox.id, uid_validity=inbox.uid_validity, ranges=ranges)


def fail_with(error):
    """Return a replacement for a client method that raises this error."""

    async def fail(*_args, **_options):
        raise error

    return fail


def test_the_encoding_does_not_depend_on_the_chunks():
    """Line endings, dots and the end of TOP are right wherever the message is split."""
    rng = random.Random(get_seed())
    for _ in range(get_input_count()):
        raw = b"".join(rng.choices((b"\n", b"\r\n", b"\r", b".", b"a"), k=rng.randint(1, 12)))
        body_lines = rng.choice((None, 0, 1, 2, 10**19))
        cuts = sorted({0, len(raw), *rng.choices(range(len(raw)), k=rng.randrange(8))})
        encoder, output = MessageEncoder(body_lines), b""
        for start, end in pairwise(cuts):
            output += b"" if encoder.is_complete else encoder.encode(raw[start:end])
        expected = re.sub(rb"(?m)^\.", b"..", expect_data(raw, body_lines)) + b".\r\n"
        assert output + encoder.finish() == expected, (get_seed(), raw, cuts, body_lines)


@pytest.mark.slow
async def test_sizes_are_those_of_the_transfer(pop3_port, store):
    """LIST, STAT and RETR agree for LF and CRLF messages, also for those that are streamed."""
    messages = [MESSAGES[0], to_crlf(MESSAGES[1]), b"A: b\r\n\nmixed\r\r\n\0\xff\n.\n", LARGE]
    messages.append(LARGE[:400_000])
    await store.append("alice", messages)
    sizes = [len(to_crlf(each)) for each in messages]
    async with connect_pop3(pop3_port) as client:
        assert (await client("STAT")).text == f"5 {sum(sizes)}"
        assert (await client("LIST")).lines == [f"{n} {size}" for n, size in enumerate(sizes, 1)]
        for number, raw in enumerate(messages, 1):
            expected = ("+OK", f"{sizes[number - 1]} octets", to_crlf(raw))
            assert await client(f"RETR {number}") == expected
        assert (await client("TOP 4 20000")).data == expect_data(LARGE, 20_000)


async def test_deletion_happens_at_quit_and_only_in_the_inbox(pop3_port, store, monkeypatch):
    """A disconnect and RSET delete nothing, and a message stays in its other mailboxes."""
    monkeypatch.setattr(maildrop, "MESSAGES_PER_WRITE", 2)
    appended = await store.append("alice", MESSAGES)
    archive = await store.create_mailbox("alice", "Archive")
    await store.copy_messages("alice", [appended[0].message_id], archive.id)
    async with connect_pop3(pop3_port) as client:
        await client("DELE 2")
    async with connect_pop3(pop3_port) as client:
        for command in ("DELE 2", "RSET", "DELE 1", "DELE 3", "DELE 5"):
            assert (await client(command)).result == "+OK"
        assert len(await read_inbox(store)) == 5
        assert (await client("QUIT")).result == "+OK"
    assert list(await read_inbox(store)) == [2, 4]
    assert len(await read_inbox(store, archive.id)) == 1


@pytest.mark.parametrize("no_flag_updates", [False, True])
async def test_retrieved_messages_become_seen(store, no_flag_updates):
    """RETR sets the flag when the session ends, even without QUIT. TOP and RSET do not."""
    await store.append("alice", MESSAGES)
    async with run_pop3(store, no_flag_updates=no_flag_updates) as port:
        async with connect_pop3(port) as client:
            for command in ("RETR 1", "RSET", "TOP 2 100", "RETR 3"):
                await client(command)
            assert not any((await read_inbox(store)).values())
            await client("QUIT")
        async with connect_pop3(port) as client:
            await client("RETR 4")
            client.writer.write_eof()
            assert (await client.read()).result == "closed"
    seen = [uid for uid, keywords in (await read_inbox(store)).items() if keywords]
    assert seen == ([] if no_flag_updates else [3, 4])


async def test_other_sessions_never_change_a_message_number(pop3_port, store):
    """A session on another gateway, moves and new mail affect only later sessions."""
    appended = await store.append("alice", MESSAGES[:4])
    archive = await store.create_mailbox("alice", "Archive")
    async with run_pop3(store) as other_port, connect_pop3(pop3_port) as client:
        uidls = await client.list_uidls()
        async with connect_pop3(other_port) as other:
            assert await other.list_uidls() == uidls
            await other("DELE 1")
            await other("QUIT")
        await store.move_messages("alice", await select(store, 2, 3), archive.id)
        await store.move_messages("alice", [appended[2].message_id], "INBOX", source=archive.id)
        await store.append("alice", MESSAGES[4:])
        assert await client.list_uidls() == uidls
        assert [(await client(f"RETR {n}")).result for n in (1, 2, 3)] == ["-ERR"] * 3
        assert (await client("RETR 4")).data == to_crlf(MESSAGES[3])
        for command in ("DELE 1", "DELE 2", "DELE 3", "QUIT"):
            assert (await client(command)).result == "+OK"
        now = await read_maildrop(pop3_port)
        assert now == await read_maildrop(other_port)
    assert [data for _, data in now] == [to_crlf(MESSAGES[index]) for index in (3, 2, 4)]
    assert [uidl in uidls for uidl, _ in now] == [True, False, False]
    assert len(await read_inbox(store, archive.id)) == 1


@pytest.mark.parametrize("command", ["RETR 2", "QUIT"])
async def test_a_session_never_reaches_a_recreated_account(pop3_port, store, command):
    """The new account's mail is neither read nor deleted, even with the same UIDVALIDITY."""
    await store.update_mailbox("alice", "INBOX", uid_validity=7)
    await store.append("alice", MESSAGES[:2])
    async with connect_pop3(pop3_port) as client:
        await client("DELE 1")
        await store.delete_account("alice", force=True)
        await store.create_account("alice")
        await store.set_password("alice", PASSWORD_HASH)
        await store.update_mailbox("alice", "INBOX", uid_validity=7)
        await store.append("alice", [b"A: b\r\n", b"C: d\r\n"])
        assert (await client(command)).result == "-ERR SYS/PERM"
        assert (await client.read()).result == "closed"
    async with connect_pop3(pop3_port) as client:
        assert (await client("LIST")).lines == ["1 6", "2 6"]


async def test_an_outage_loses_no_mail(pop3_port, store, monkeypatch):
    """A pipelined DELE does not delete what RETR could not send, and QUIT reports a failure."""
    await store.append("alice", MESSAGES[:2])
    async with connect_pop3(pop3_port) as client:
        with monkeypatch.context() as patch:
            patch.setattr(PageBodyReader, "_fill", lambda *_: None)
            patch.setattr(AsyncClient, "fetch_body", fail_with(errors.UnavailableError))
            client.writer.write(b"RETR 1\r\nDELE 1\r\nTOP 2 1\r\n")
            assert [(await client.read()).result for _ in range(3)] == ["-ERR SYS/TEMP"] * 3
            results = [(await client(each)).result for each in ("TOP 1 0", "DELE 1")]
            assert results == ["+OK", "-ERR SYS/TEMP"]
        assert [(await client(each)).result for each in ("RETR 2", "DELE 2", "QUIT")] == ["+OK"] * 3
    async with connect_pop3(pop3_port) as client:
        monkeypatch.setattr(AsyncClient, "expunge_messages", fail_with(errors.UnavailableError))
        await client("DELE 1")
        assert (await client("QUIT")).result == "-ERR SYS/TEMP"
    assert await read_inbox(store) == {1: []}


@pytest.mark.slow
async def test_an_outage_during_a_transfer_closes_the_connection(pop3_port, store, monkeypatch):
    """A truncated message has no final dot, and the pipelined DELE and QUIT are not run."""
    await store.append("alice", [LARGE])
    download = AsyncClient.download

    def download_only_the_start(self, *args, offset, **options):
        if offset:
            raise errors.UnavailableError
        return download(self, *args, offset=offset, **options)

    async with connect_pop3(pop3_port) as client:
        monkeypatch.setattr(AsyncClient, "download", download_only_the_start)
        client.writer.write(b"RETR 1\r\nDELE 1\r\nQUIT\r\n")
        async with asyncio.timeout(60):
            output = await client.reader.read()
    assert output.startswith(b"+OK")
    assert output.endswith(b"abcdef\r\n")
    assert await read_inbox(store) == {1: []}


async def test_each_size_is_read_once(pop3_port, store, monkeypatch):
    """Concurrent and later logins reuse the sizes, also those of an attempt that has failed."""
    monkeypatch.setattr(listing, "SIZES_PER_READ", 2)
    await store.append("alice", MESSAGES)
    get_messages, reads, failing_uids = AsyncClient.get_messages, [], {3}

    async def record(self, account, uid_set, **options):
        # The index would provide the sizes whenever it is faster than the login.
        options["include_imap_summaries"] = False
        if options.get("view") == MessageView.HEADER:
            if uid_set.ranges[0] in failing_uids:
                raise errors.UnavailableError
            reads.append(list(uid_set.ranges))
        return await get_messages(self, account, uid_set, **options)

    monkeypatch.setattr(AsyncClient, "get_messages", record)
    async with connect_pop3(pop3_port, "") as client:
        assert (await client.log_in()).result == "-ERR SYS/TEMP"
    failing_uids.clear()
    await asyncio.gather(read_maildrop(pop3_port), read_maildrop(pop3_port))
    await store.expunge_messages("alice", await select(store, 2))
    await store.append("alice", MESSAGES[:1])
    assert len(await read_maildrop(pop3_port)) == 5
    assert reads == [[1, 2], [3, 4], [5, 5], [6, 6]]
    async with run_pop3(store, cache_bytes=0) as port:
        assert await read_maildrop(port) == await read_maildrop(port)
    assert reads[4:] == [[1, 1, 3, 3], [4, 5], [6, 6]] * 2


async def test_a_corrupt_message_does_not_block_the_others(pop3_port, store, monkeypatch):
    """The message is listed with its stored size, which is corrected after the repair."""
    corrupt_id = (await store.append("alice", MESSAGES[:2]))[0].message_id
    get_messages, fetch_body = AsyncClient.get_messages, AsyncClient.fetch_body

    async def fail_for_headers(self, *args, **options):
        options["include_imap_summaries"] = False  # A corrupt message cannot be indexed.
        if options.get("view") == MessageView.HEADER:
            raise errors.BlobCorruptError
        return await get_messages(self, *args, **options)

    async def fail_for_one(self, account, message_id, **options):
        if message_id == corrupt_id:
            raise errors.BlobCorruptError
        return await fetch_body(self, account, message_id, **options)

    with monkeypatch.context() as patch:
        patch.setattr(AsyncClient, "get_messages", fail_for_headers)
        patch.setattr(PageBodyReader, "_fill", lambda *_: None)
        patch.setattr(AsyncClient, "fetch_body", fail_for_one)
        async with connect_pop3(pop3_port) as client:
            assert (await client("LIST")).lines == ["1 23", "2 27"]
            assert [(await client(f"RETR {n}")).result for n in (1, 2)] == ["-ERR SYS/TEMP", "+OK"]
    async with connect_pop3(pop3_port) as client:
        assert (await client("LIST")).lines == ["1 27", "2 27"]


async def test_saved_uidls_and_positions(pop3_port, store):
    """Saved values apply at the next login, and an invalid document cannot forge a response."""
    await store.update_mailbox("alice", "INBOX", uid_validity=0xABC)
    await store.append("alice", MESSAGES[:3])
    await store.update_mailbox("alice", "INBOX", uid_next=2_000)
    await store.append("alice", MESSAGES[3:])
    before = await read_maildrop(pop3_port)
    assert before[0][0] == "0000000100000abc"
    saved = {2: SavedUidl(1, 1, "two", 20), 9: SavedUidl(1, 1, "gone", 5), 3: SavedUidl(16, 17)}
    await save_uidls(store, "alice", 0xABC, saved | {2_001: SavedUidl(0xABC, 2_001, order=10)})
    assert await read_maildrop(pop3_port) == [
        before[4],
        ("two", before[1][1]),
        before[0],
        ("0000001100000010", before[2][1]),
        before[3],
    ]
    invalid = [b'[[2,1,1,"a\\r\\n.",0]]', b"[[2]]", b'{"a":1}', b"\xff", b"[[2,1,1,7,0]]"]
    for content in (*invalid, b'[[2,"1",1,"",0]]', b'[[5000,1,1,"a",0]]'):
        await store.write_documents("alice", [PutDocument("pop3/uidls/2748-0000000", content)])
        assert await read_maildrop(pop3_port) == [before[4], *before[:4]]


class MaildropModel:
    """The reference for the TRANSACTION state, over (UIDL, content) pairs."""

    def __init__(self, messages):
        self.messages, self.deleted = dict(enumerate(messages, 1)), set()

    def run(self, line):
        """Return the text (None if it is free) and the data of a response, or None for -ERR."""
        name, _, rest = line.partition(b" ")
        words = rest.split()
        if not all(re.fullmatch(rb"[0-9]{1,20}", each) for each in words):
            return None
        live = {n: each for n, each in self.messages.items() if n not in self.deleted}
        values = {
            b"LIST": {n: len(to_crlf(raw)) for n, (_, raw) in live.items()},
            b"UIDL": {n: uidl for n, (uidl, _) in live.items()},
        }
        text, data = None, b""
        match [name.upper(), *map(int, words)]:
            case [b"STAT"]:
                text = f"{len(live)} {sum(values[b'LIST'].values())}"
            case [b"LIST" | b"UIDL" as kind]:
                data = "".join(f"{n} {each}\r\n" for n, each in values[kind].items()).encode()
            case [b"LIST" | b"UIDL" as kind, number] if number in live:
                text = f"{number} {values[kind][number]}"
            case [b"RETR", number] if number in live:
                data = expect_data(live[number][1])
            case [b"TOP", number, body_lines] if number in live:
                data = expect_data(live[number][1], body_lines)
            case [b"DELE", number] if number in live:
                self.deleted.add(number)
            case [b"RSET"]:
                self.deleted.clear()
            case [b"NOOP"]:
                pass
            case _:
                return None
        return text, data


@pytest.mark.slow
@pytest.mark.timeout(60 * max(1, get_input_count() // INPUTS_DEFAULT))
async def test_fuzzed_sessions_agree_with_a_model(pop3_port, store, monkeypatch):
    """Pipelined valid and mutated commands on mutated mail get the responses of a model."""
    monkeypatch.setattr(mail_commands, "LINES_PER_WRITE", 3)
    rng, seed = random.Random(get_seed()), f"seed {get_seed()}"
    uid_validity, messages = (await store.get_mailbox("alice", "INBOX")).uid_validity, []
    templates = (b"STAT", b"LIST", b"uidl", b"NOOP", b"RSET", b"LIST #", b"UIDL #", b"TOP # #")
    templates += (b"RETR #", b"retr  # ", b"DELE #", b"DELE #")
    for _ in range(get_input_count() // 200):
        new = [mutate_bytes(rng, MESSAGES) or b"." for _ in range(rng.randint(1, 4))]
        for raw, each in zip(new, await store.append("alice", new), strict=True):
            messages.append((f"{each.memberships[0].uid:08x}{uid_validity:08x}", raw))
        model, lines = MaildropModel(messages), []
        for index in range(60):
            parts = rng.choice(templates).split(b"#")
            line = b"".join(b"%b%d" % (each, rng.randrange(8)) for each in parts[:-1]) + parts[-1]
            if rng.random() < 0.3:
                line = mutate_bytes(rng, [line]).replace(b"\n", b" ").rstrip(b"\r")[:2_000]
            lines.append(line if index % 15 else b"NOOP")  # This resets the count of errors.
        async with connect_pop3(pop3_port) as client:
            client.writer.write(b"".join(each + rng.choice((b"\r\n", b"\n")) for each in lines))
            for line in lines:
                response = await client.read(multi_line=is_multi_line(line))
                if (expected := model.run(line)) is None:
                    assert response.result == "-ERR", (seed, line)
                else:
                    assert response == ("+OK", expected[0] or response.text, expected[1]), seed
            if rng.random() < 0.7:
                assert (await client("QUIT")).result == "+OK", seed
                messages = [each for n, each in model.messages.items() if n not in model.deleted]


async def test_the_next_login_does_not_list_a_deleted_message(pop3_port, store):
    """The cached listing is replaced after a deletion, although that leaves UIDNEXT unchanged."""
    await store.append("alice", MESSAGES[:3])
    async with connect_pop3(pop3_port) as client:
        uidls = await client.list_uidls()
        assert [(await client(each)).result for each in ("DELE 2", "QUIT")] == ["+OK"] * 2
    async with connect_pop3(pop3_port) as client:
        assert await client.list_uidls() == [uidls[0], uidls[2]]
