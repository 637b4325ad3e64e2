"""Keeps the copies of a thread together, even if the message that linked them no longer exists.

All copies of a thread are appended with the same thread reference. If the target already has a
message of the thread, the reference is a Message-ID from that message.
"""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from dataclasses import replace

from mailraft.accounts.copy.index import CopyIndex
from mailraft.accounts.copy.target import CopyTarget
from mailraft.client import MessageView, NewMessage
from mailraft.v1.message_pb2 import Message


async def add_thread_references(
    target: CopyTarget, index: CopyIndex, originals: Sequence[Message], copies: Sequence[NewMessage]
) -> list[NewMessage]:
    """Return the copies of some originals, with a thread reference for each that needs one."""
    await _read_existing_references(target, index, originals)
    completed = []
    for original, copy in zip(originals, copies, strict=True):
        reference = index.find_thread_reference(original.thread_id)
        if not reference and index.shares_thread(original):
            # The hash distinguishes the threads of different sources, which have the same IDs.
            reference = f"{original.thread_id}.{hashlib.sha256(copy.raw).hexdigest()}@copy.invalid"
            index.put_thread_reference(original.thread_id, reference)
        completed.append(replace(copy, thread_reference=reference))
    return completed


async def _read_existing_references(
    target: CopyTarget, index: CopyIndex, originals: Sequence[Message]
) -> None:
    """Choose a reference for those threads of some originals that the target has a part of."""
    threads_by_copy = {}
    for thread_id in dict.fromkeys(each.thread_id for each in originals):
        if not index.find_thread_reference(thread_id):
            copy_id = index.find_copy_in_thread(thread_id)
            if copy_id:
                threads_by_copy[copy_id] = thread_id
    async for copy in target.client.iter_selected_messages(
        target.account_id, list(threads_by_copy), view=MessageView.ENVELOPE
    ):
        index.put_thread_reference(threads_by_copy[copy.id], choose_message_id(copy))


def choose_message_id(message: Message) -> str:
    """Return the first ID by which a message is threaded, or "" if it has none."""
    envelope = message.derived.envelope
    ids = (envelope.message_id, *envelope.in_reply_to, *reversed(message.derived.references))
    # An envelope that a client has supplied may contain brackets, which an append would reject.
    return next((each for each in ids if each and "<" not in each), "")
