"""The table that states how the lost changes of each kind of document are reported.

Whether a restore may write a document follows from its treatment in mailraft.wire.documents.
"""

from __future__ import annotations

import enum
from collections.abc import Mapping
from typing import Final

from mailraft.wire import documents
from mailraft.wire.data_kinds import DataKind


class ReportRule(enum.Enum):
    """Which lost changes of a document a restore names."""

    # The document is a setting, so even a change that is repeated is named.
    EVERY_CHANGE = enum.auto()
    # The document has no effect in mailraft, so a change that is repeated is only counted.
    UNREPEATED = enum.auto()
    # The client renews a document that is lost, but one that has returned grants access again.
    DELETIONS = enum.auto()
    # No person has made the change. The document is bookkeeping, or is reported as queued mail.
    NOTHING = enum.auto()


REPORT_RULES: Final[Mapping[DataKind, ReportRule]] = {
    documents.SCRIPTS: ReportRule.EVERY_CHANGE,
    documents.ACTIVE_SCRIPT: ReportRule.EVERY_CHANGE,
    documents.OUT_OF_OFFICE: ReportRule.EVERY_CHANGE,
    documents.IDENTITIES: ReportRule.EVERY_CHANGE,
    documents.SENDING_LIMITS: ReportRule.EVERY_CHANGE,
    documents.SUPPRESSIONS: ReportRule.EVERY_CHANGE,
    documents.DOMAINS: ReportRule.EVERY_CHANGE,
    documents.ADDRESS_POLICY: ReportRule.EVERY_CHANGE,
    documents.WEB_RECORDS: ReportRule.EVERY_CHANGE,
    documents.APPLICATION_DOCUMENTS: ReportRule.UNREPEATED,
    documents.SHARE_VIEWS: ReportRule.UNREPEATED,
    documents.WEB_SESSIONS: ReportRule.DELETIONS,
    documents.PUSH_SUBSCRIPTIONS: ReportRule.DELETIONS,
    documents.SIEVE_MEMORY: ReportRule.NOTHING,
    documents.VACATION_RECORDS: ReportRule.NOTHING,
    documents.REJECTIONS: ReportRule.NOTHING,
    documents.QUEUE: ReportRule.NOTHING,
    documents.QUEUED_MAIL: ReportRule.NOTHING,
    documents.SUBMITTED_MAIL: ReportRule.NOTHING,
    documents.PENDING_MOVES: ReportRule.NOTHING,
    documents.LESSON_QUEUE: ReportRule.NOTHING,
    documents.LESSONS: ReportRule.NOTHING,
    documents.SUBMISSIONS: ReportRule.NOTHING,
    documents.SUBMISSION_RECORDS: ReportRule.NOTHING,
    documents.SENDING_COUNTS: ReportRule.NOTHING,
    documents.SUBMISSION_FLOOR: ReportRule.NOTHING,
    documents.RENAME_HISTORY: ReportRule.NOTHING,
    documents.QUOTA_WARNINGS: ReportRule.NOTHING,
    documents.UIDLS: ReportRule.NOTHING,
    documents.POP3_STATE: ReportRule.NOTHING,
    documents.FORMER_NAMES: ReportRule.NOTHING,
    documents.SHARE_POINTERS: ReportRule.NOTHING,
    documents.DOMAIN_INDEXES: ReportRule.NOTHING,
    documents.GATEWAY_SETTINGS: ReportRule.NOTHING,
    documents.LOCKS: ReportRule.NOTHING,
    documents.JOURNAL: ReportRule.NOTHING,
    documents.RESTORE_MARKERS: ReportRule.NOTHING,
    documents.RESTORE_MARK: ReportRule.NOTHING,
}
# The provisioning API keeps the replies to its requests among the records of the web process.
_REQUEST_PREFIXES: Final = tuple(f"{each}/" for each in documents.WEB_REQUEST_COLLECTIONS)


def get_report_rule(name: str, account_id: str) -> ReportRule:
    """Return the rule for a document of an account."""
    if name.startswith(_REQUEST_PREFIXES):
        return ReportRule.NOTHING
    return REPORT_RULES[documents.get_kind(name, account_id)]


def describe_document(name: str, account_id: str) -> str:
    """Return the noun phrase under which an operator knows a document."""
    kind = documents.get_kind(name, account_id)
    if kind is documents.SCRIPTS:
        return f'the Sieve script "{name.removeprefix(kind.prefix)}"'
    if kind is documents.DOMAINS:
        return f"the domain {name.removeprefix(kind.prefix)}"
    if kind in (documents.ACTIVE_SCRIPT, documents.OUT_OF_OFFICE, documents.ADDRESS_POLICY):
        return kind.description
    if kind is documents.APPLICATION_DOCUMENTS:
        return f"the document {name!r}"
    return f"the document {name!r} ({kind.description})"
