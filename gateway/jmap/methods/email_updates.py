"""Translates the keywords and mailboxes that a client gives an Email into changes of the store."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from mailraft.client import Consistency
from mailraft.client.paths import split_paths
from mailraft.gateway.jmap.core import limits
from mailraft.gateway.jmap.core.call import MethodCall
from mailraft.gateway.jmap.core.errors import SetError, invalid_property
from mailraft.gateway.jmap.core.pointers import apply_patch
from mailraft.gateway.jmap.core.values import JsonMembers, JsonObject
from mailraft.gateway.jmap.methods.email_ids import parse_keyword
from mailraft.v1 import common_pb2, message_service_pb2
from mailraft.v1.message_pb2 import MailboxTarget, Message
from mailraft.wire.limits import KEYWORDS_PER_MESSAGE_MAX


class EmailUpdate(NamedTuple):
    """The effect of a patch. Messages with equal effects are changed in one write."""

    added_keywords: frozenset[str]
    removed_keywords: frozenset[str]
    added_mailboxes: frozenset[str]
    removed_mailboxes: frozenset[str]
    # The message is already in these added mailboxes, where the Deleted flag hides it.
    unmarked_mailboxes: frozenset[str]

    @classmethod
    def compute(
        cls, call: MethodCall, message: Message, current: JsonObject, patch: JsonObject
    ) -> EmailUpdate:
        """Return the effect of a patch on an Email. Raises SetError."""
        normalized = {_normalize_path(call, path): value for path, value in patch.items()}
        changes = apply_patch(current, normalized)
        JsonMembers(changes).allow_only(("keywords", "mailboxIds"))
        patched = JsonMembers(current | changes)
        old_keywords = frozenset(current["keywords"])
        keywords = parse_keywords(patched)
        old_mailboxes = frozenset(current["mailboxIds"])
        mailboxes = parse_mailbox_ids(call, patched) if "mailboxIds" in changes else old_mailboxes
        marked = {each.mailbox_id for each in message.memberships if each.deleted}
        return cls(
            keywords - old_keywords,
            old_keywords - keywords,
            mailboxes - old_mailboxes,
            old_mailboxes - mailboxes,
            mailboxes & marked,
        )

    def build_request(
        self, messages: Sequence[Message]
    ) -> message_service_pb2.UpdateMembershipsRequest:
        """Return the write, which skips the messages that have changed since they were read."""
        request = message_service_pb2.UpdateMembershipsRequest(
            add=[MailboxTarget(mailbox_id=each) for each in sorted(self.added_mailboxes)],
            remove_mailbox_ids=sorted(self.removed_mailboxes),
            add_keywords=sorted(self.added_keywords),
            remove_keywords=sorted(self.removed_keywords),
            unchanged_since=max(each.modseq for each in messages),
        )
        request.messages.ids.ids.extend(each.id for each in messages)
        for mailbox_id in sorted(self.unmarked_mailboxes):
            request.deleted.add(mailbox_id=mailbox_id, deleted=False)
        return request

    async def record_lessons(self, call: MethodCall, messages: Sequence[Message]) -> None:
        """Let the spam filter learn from a move into or out of Junk, as with IMAP."""
        lessons = call.context.user.services.lessons
        if lessons is None or len(self.added_mailboxes) != 1:
            return
        account = call.account
        listed = await account.mail.list_mailboxes(account.name, consistency=Consistency.LEASE)
        target = next((each for each in listed if each.id in self.added_mailboxes), None)
        sources = [each for each in listed if each.id in self.removed_mailboxes]
        # The lessons precede the move, so a move that will be refused must not leave any.
        if target is None or "i" not in account.get_rights(target):
            return
        if not all(account.get_rights(each).issuperset("te") for each in sources):
            return
        path = split_paths(listed)[target.id]
        memberships = [each for message in messages for each in message.memberships]
        for source in sources:
            uid_set = common_pb2.UidSet(mailbox_id=source.id, uid_validity=source.uid_validity)
            for uid in sorted(each.uid for each in memberships if each.mailbox_id == source.id):
                uid_set.ranges.extend((uid, uid))
            await lessons.record_transfer(
                account.name, account.entry.incarnation, [uid_set], source.id, target, path
            )


def parse_keywords(given: JsonMembers) -> frozenset[str]:
    """Return the keywords of an Email in lower case."""
    keywords = given.get_set("keywords")
    if len(keywords) > KEYWORDS_PER_MESSAGE_MAX:
        problem = f"an Email can have at most {KEYWORDS_PER_MESSAGE_MAX} keywords"
        raise SetError("tooManyKeywords", problem)
    return frozenset(parse_keyword(given, "keywords", each) for each in keywords)


def parse_mailbox_ids(call: MethodCall, given: JsonMembers) -> frozenset[str]:
    """Return the IDs of the mailboxes of an Email."""
    ids = frozenset(map(call.context.resolve_id, given.get_set("mailboxIds")))
    if not ids:
        raise invalid_property("mailboxIds", "must name at least one mailbox")
    if len(ids) > limits.MAILBOXES_PER_EMAIL_MAX:
        raise SetError("tooManyMailboxes", "the Email would exceed maxMailboxesPerEmail")
    return ids


def _normalize_path(call: MethodCall, path: str) -> str:
    name, _, key = path.partition("/")
    if name == "mailboxIds" and key:
        return f"{name}/{call.context.resolve_id(key)}"
    return path.lower() if name == "keywords" and path.isascii() else path
