"""The threading algorithms: ORDEREDSUBJECT and REFERENCES (RFC 5256 section 3), and REFS.

REFS (draft-ietf-morg-inthread) is REFERENCES without the grouping by subject, and it orders threads
by their latest arrival. All algorithms take n log n time and use no recursion, because senders
choose the shape of a thread.
"""

from __future__ import annotations

from collections.abc import AsyncIterable, Callable, Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from mailraft.common.pacing import Pacer, iterate_paced
from mailraft.gateway.imap.search.forest import NO_NODE, Forest
from mailraft.gateway.imap.search.sorting import get_arrival_time_s, get_sent_time_s, sort_paced
from mailraft.mime.addresses import unescape
from mailraft.mime.collation import collation_key
from mailraft.mime.subjects import extract_base_subject
from mailraft.v1 import message_pb2

# This bounds memory. Once so many message IDs are known, a message adds only its own ID and its
# parent's, as if its sender had truncated the References field.
MESSAGE_IDS_MAX: Final = 300_000
_OPEN, _CLOSE = -1, -2  # These mark the parentheses between nodes while a response is formatted.

Envelopes = AsyncIterable[tuple[int, message_pb2.Message]]


class _ThreadedMessage(NamedTuple):
    """The values of a message that threading compares. The natural order is by sent date."""

    sent_s: int
    uid: int
    arrival_s: int
    subject: bytes
    is_reply: bool


@dataclass(slots=True)
class _ThreadTrees:
    """Message threads as trees of numbered nodes.

    A node without a message is a dummy (RFC 5256 section 3). Only roots can be dummies.
    """

    roots: list[int] = field(default_factory=list)
    messages: dict[int, _ThreadedMessage] = field(default_factory=dict)
    children: dict[int, list[int]] = field(default_factory=dict)

    def first_message(self, node: int) -> _ThreadedMessage:
        """Return the node's message, or that of a dummy's first child."""
        return self.messages.get(node) or self.messages[self.children[node][0]]

    def add_child(self, parent: int, child: int) -> None:
        self.children.setdefault(parent, []).append(child)

    async def sort(self) -> None:
        """Order all siblings by sent date."""
        async for node, siblings in iterate_paced(self.children.items()):
            if len(siblings) > 1:
                self.children[node] = await sort_paced(siblings, self.messages.__getitem__)
        self.roots = await sort_paced(self.roots, self.first_message)


async def thread_messages(
    algorithm: str, envelopes: Envelopes, number_of_uid: Callable[[int], int]
) -> str:
    """Thread messages that arrive in UID order, and return THREAD data such as (1)(2 3 (4)(5))."""
    if algorithm == "ORDEREDSUBJECT":
        return await _format(await _group_by_subject(envelopes), number_of_uid)
    forest = Forest()
    threads = await _prune_dummies(forest, await _link_references(forest, envelopes))
    await threads.sort()
    if algorithm == "REFS":
        await _sort_by_latest_arrival(threads)
    else:
        await _merge_by_subject(threads, forest.add_node)
        await threads.sort()
    return await _format(threads, number_of_uid)


def _summarize(uid: int, message: message_pb2.Message) -> _ThreadedMessage:
    subject, is_reply = extract_base_subject(message.derived.envelope.subject)
    sent_s, arrival_s = get_sent_time_s(message), get_arrival_time_s(message)
    return _ThreadedMessage(sent_s, uid, arrival_s, collation_key(subject), is_reply)


async def _group_by_subject(envelopes: Envelopes) -> _ThreadTrees:
    """Make the earliest message of each base subject the parent of all others."""
    messages = {uid: _summarize(uid, message) async for uid, message in envelopes}
    threads = _ThreadTrees(messages=messages)
    roots: dict[bytes, int] = {}
    async for uid in iterate_paced(await sort_paced(list(messages), messages.__getitem__)):
        root = roots.setdefault(messages[uid].subject, uid)
        if root == uid:
            threads.roots.append(uid)
        else:
            threads.add_child(root, uid)
    return threads


def _hash_id(message_id: str) -> int:
    """Hash a message ID without its quoting, which is not significant (RFC 5256 section 3)."""
    if '"' in message_id:
        message_id = unescape(message_id).replace('"', "")
    return hash(message_id)


async def _link_references(forest: Forest, envelopes: Envelopes) -> dict[int, _ThreadedMessage]:
    """Link messages to their parents (step 1 of REFERENCES), and return the messages by node."""
    messages: dict[int, _ThreadedMessage] = {}
    # An ID can be kilobytes long. Its hash has 64 bits and a key that senders do not know.
    nodes: dict[int, int] = {}

    def find_or_add(message_id: str) -> int:
        digest = _hash_id(message_id)
        return nodes.get(digest) or nodes.setdefault(digest, forest.add_node())

    async for uid, message in envelopes:
        envelope = message.derived.envelope
        node = find_or_add(envelope.message_id) if envelope.message_id else NO_NODE
        if not node or node in messages:  # A missing or duplicate ID counts as a unique one.
            node = forest.add_node()
        messages[node] = _summarize(uid, message)
        references: Sequence[str] = message.derived.references or envelope.in_reply_to[:1]
        if len(nodes) >= MESSAGE_IDS_MAX:
            references = [
                *(each for each in references[:-1] if _hash_id(each) in nodes),
                *references[-1:],
            ]
        parent = NO_NODE
        for reference in map(find_or_add, references):
            if parent:
                await forest.link(parent, reference)
            parent = reference
        # A message's own references override those of others, which may have been truncated.
        if forest.parents[node] != parent:
            await forest.cut(node)
            if parent:
                await forest.link(parent, node)
    return messages


async def _prune_dummies(forest: Forest, messages: dict[int, _ThreadedMessage]) -> _ThreadTrees:
    """Remove all dummy nodes except roots with several children (steps 2 and 3 of REFERENCES)."""
    threads, pacer = _ThreadTrees(messages=messages), Pacer()
    parents = forest.parents[:]
    for node in messages:
        ancestor = parents[node]
        while ancestor not in messages and parents[ancestor]:
            ancestor = parents[ancestor]
            await pacer.checkpoint()
        # Path compression keeps a chain of dummies from being followed once per descendant.
        current = node
        while parents[current] != ancestor:
            following, parents[current] = parents[current], ancestor
            current = following
            await pacer.checkpoint()
        if ancestor:
            threads.add_child(ancestor, node)
        else:
            threads.roots.append(node)
        await pacer.checkpoint()
    async for node in iterate_paced(list(threads.children)):
        if node not in messages:
            is_needed = len(threads.children[node]) > 1
            threads.roots.append(node if is_needed else threads.children.pop(node)[0])
    return threads


async def _merge_by_subject(threads: _ThreadTrees, add_node: Callable[[], int]) -> None:
    """Merge the threads that have the same base subject (step 5 of REFERENCES)."""
    messages = threads.messages
    table: dict[bytes, int] = {}
    async for node in iterate_paced(threads.roots):
        if subject := threads.first_message(node).subject:
            known = messages.get(table.setdefault(subject, node))
            if known and (node not in messages or known.is_reply > messages[node].is_reply):
                table[subject] = node
    without_subject: list[int] = []
    preferred = set(table.values())
    async for node in iterate_paced(threads.roots):
        subject = threads.first_message(node).subject
        if not subject:
            without_subject.append(node)
        elif node not in preferred:
            target = table[subject]
            if target not in messages:
                threads.children[target] += (
                    [node] if node in messages else threads.children.pop(node)
                )
            elif messages[node].is_reply and not messages[target].is_reply:
                threads.add_child(target, node)
            else:
                dummy = table[subject] = add_node()
                threads.children[dummy] = [target, node]
    threads.roots = [*without_subject, *table.values()]


async def _sort_by_latest_arrival(threads: _ThreadTrees) -> None:
    latest: dict[int, tuple[int, int]] = {}
    pacer = Pacer()
    for root in threads.roots:
        first = threads.first_message(root)
        latest[root], pending = (first.arrival_s, first.uid), [root]
        while pending:
            node = pending.pop()
            pending += threads.children.get(node, ())
            if message := threads.messages.get(node):
                latest[root] = max(latest[root], (message.arrival_s, message.uid))
            await pacer.checkpoint()
    threads.roots = await sort_paced(threads.roots, latest.__getitem__)


async def _format(threads: _ThreadTrees, number_of_uid: Callable[[int], int]) -> str:
    parts: list[str] = []
    pending: list[int] = []
    pacer = Pacer()

    async def push_lists(nodes: Sequence[int]) -> None:
        for each in reversed(nodes):
            pending.extend((_CLOSE, each, _OPEN))
            await pacer.checkpoint()

    await push_lists(threads.roots)
    while pending:
        node = pending.pop()
        if node in (_OPEN, _CLOSE):
            parts.append("(" if node == _OPEN else ")")
        else:
            children = threads.children.get(node, [])
            if message := threads.messages.get(node):
                parts.append(f"{number_of_uid(message.uid)}{' ' if children else ''}")
            if len(children) == 1:
                pending.append(children[0])
            else:
                await push_lists(children)
        await pacer.checkpoint()
    return "".join(parts)
