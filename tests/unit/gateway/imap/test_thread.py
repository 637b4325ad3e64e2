"""THREAD (RFC 5256 section 3) with the algorithms ORDEREDSUBJECT, REFERENCES and REFS."""

from __future__ import annotations

import random
from collections.abc import AsyncIterator, Callable, Iterable

import pytest

from imap_client import ImapTestClient
from mailraft.common.pacing import Pacer
from mailraft.gateway.imap.search import threads
from mailraft.gateway.imap.search.forest import Forest
from mailraft.v1.message_pb2 import Message


def message(name: object, references: str = "", subject: str = "", sent_s: int = 0) -> Message:
    """Return a message with the ID `name`, and references that are separated by spaces."""
    built = Message()
    built.derived.references.extend(references.split())
    envelope = built.derived.envelope
    envelope.message_id, envelope.subject, envelope.sent_time_ms = str(name), subject, sent_s * 1000
    return built


async def thread(messages: Iterable[Message], algorithm: str = "REFERENCES") -> str:
    """Thread messages whose UIDs count from 1."""

    async def envelopes() -> AsyncIterator[tuple[int, Message]]:
        for each in enumerate(messages, 1):
            yield each

    return await threads.thread_messages(algorithm, envelopes(), int)


@pytest.mark.parametrize(
    ("messages", "expected"),
    [
        ([], ""),
        ([message(1), message(2, "1"), message(3, "1 2")], "(1 2 3)"),
        ([message(1), message(2, "1"), message(3, "1")], "(1 (2)(3))"),
        ([message(1, "x"), message(2, "x")], "((1)(2))"),
        ([message(1, "x y"), message(2, "x y")], "((1)(2))"),
        ([message(1), message(2, "1 x y"), message(3, "y")], "(1 (2)(3))"),
        ([message(1, "x y z")], "(1)"),
        ([message(1, "2"), message(2, "1")], "(2 1)"),
        ([message(1, "1")], "(1)"),
        ([message("a"), message("a"), message("", "a")], "(1 3)(2)"),
        ([message(1), message(2), message(3, "1 4"), message(4, "2")], "(1)(2 4 3)"),
        ([message(1, sent_s=9), message(2, "1", sent_s=5), message(3, "1")], "(1 (3)(2))"),
        ([message(1, "", "Re: é"), message(2, "", "É"), message(3, "", "e")], "(2 1)(3)"),
        ([message(each, "", "X") for each in range(3)], "((1)(2)(3))"),
        (
            [message(0, "", "X"), *(message(n, "ab"[n % 2], "X") for n in range(1, 5))],
            "((1)(2)(3)(4)(5))",
        ),
    ],
)
async def test_references(messages: list[Message], expected: str) -> None:
    """Missing, duplicate and circular references, and equal subjects, thread as the RFC says."""
    assert await thread(messages) == expected


async def test_the_algorithms_differ_in_subjects_and_order(imap_client: ImapTestClient) -> None:
    """REFS ignores subjects, and puts the thread with the latest arrival last."""
    headers = (
        "Subject: Trip\r\nMessage-ID: <trip@example.org>",
        "Subject: Invoice",
        "Subject: Invoice",
        "Subject: Changed\r\nIn-Reply-To: <trip@example.org>",
    )
    await imap_client.append("INBOX", b"\r\n", *(f"{each}\r\n\r\n".encode() for each in headers))
    await imap_client.ok("SELECT INBOX")
    await imap_client.ok("STORE 1 +FLAGS (\\Deleted)")
    await imap_client.ok("EXPUNGE")
    assert await imap_client.ok("THREAD REFS UTF-8 ALL") == ["* THREAD (2)(3)(1 4)"]
    assert await imap_client.ok("UID THREAD REFS UTF-8 ALL") == ["* THREAD (3)(4)(2 5)"]
    assert await imap_client.ok("THREAD REFERENCES UTF-8 ALL") == ["* THREAD (1 4)((2)(3))"]
    assert await imap_client.ok("THREAD ORDEREDSUBJECT UTF-8 ALL") == ["* THREAD (1)(2 3)(4)"]
    assert await imap_client.ok("THREAD REFS UTF-8 SUBJECT absent") == ["* THREAD"]
    assert (await imap_client("THREAD REFS KOI8-R ALL"))[-1].startswith("NO [BADCHARSET")
    assert (await imap_client("THREAD UNKNOWN UTF-8 ALL"))[-1].startswith("BAD")


async def test_a_long_chain_is_one_thread() -> None:
    """The depth of a thread has no limit."""
    expected = f"({' '.join(map(str, range(1, 5001)))})"
    assert await thread(message(each, str(each - 1)) for each in range(5000)) == expected


async def test_parents_are_found_beyond_the_limit_of_ids(monkeypatch: pytest.MonkeyPatch) -> None:
    """When the table of message IDs is full, replies still join their parents."""
    monkeypatch.setattr(threads, "MESSAGE_IDS_MAX", 1)
    assert await thread([message(1), message(2, "1 x"), message(3, "y z 2")]) == "(1 2 3)"


SHAPES: dict[str, Callable[[int], list[Message]]] = {
    "loops": lambda n: [
        *(message(each, str(each - 1)) for each in range(1, n)),
        *(message(f"x{each}", f"{n - 1 - each % 7} 0") for each in range(n)),
    ],
    "reparenting": lambda n: [
        *(message(f"x{each}", f"{each} {each + 1}") for each in range(n)),
        *(message(n - each, f"x{n - 1}") for each in range(n)),
    ],
    "dummies": lambda n: [message(f"x{each}", f"{n - each - 1} {n - each}") for each in range(n)],
}


@pytest.mark.parametrize("shape", SHAPES)
async def test_no_shape_of_thread_is_quadratic(shape: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Ten times the messages take at most twenty times the steps."""
    steps = 0

    async def count(_: Pacer) -> None:
        nonlocal steps
        steps += 1

    monkeypatch.setattr(Pacer, "checkpoint", count)
    await thread(SHAPES[shape](150))
    small, steps = steps, 0
    await thread(SHAPES[shape](1500))
    assert steps < 20 * small


@pytest.mark.parametrize("seed", range(5))
async def test_the_forest_rejects_exactly_the_cycles(seed: int) -> None:
    """Random links and cuts give the same parents as a search through all ancestors."""
    generator, forest = random.Random(seed), Forest()
    nodes = [forest.add_node() for _ in range(30)]
    parents = [0] * (len(nodes) + 1)
    for _ in range(3000):
        parent, child = generator.choices(nodes, k=2)
        if generator.random() < 0.1:
            await forest.cut(child)
            parents[child] = 0
        else:
            await forest.link(parent, child)
            ancestor = parent
            while ancestor not in (0, child):
                ancestor = parents[ancestor]
            if not ancestor and not parents[child]:
                parents[child] = parent
        assert list(forest.parents) == parents


async def test_quoting_in_message_ids_is_ignored() -> None:
    """A reference matches an ID that differs from it only in quoting (RFC 5256 section 3)."""
    messages = [message('"a1"@x.y'), message(2, "a1@x.y"), message(3, '"a\\1"@x.y')]
    assert await thread(messages) == "(1 (2)(3))"
