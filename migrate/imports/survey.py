"""The first pass over the source of a repeated import, which compares it with the state."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field

from mailraft.migrate.imports.digests import list_digests, read_if_possible
from mailraft.migrate.imports.state import ImportRecord, ImportState
from mailraft.migrate.sources.source import SkippedItem, SourceFolder, SourceItem, SourceMessage


@dataclass(slots=True)
class SourceSurvey:
    """What a source contains. The keys of the dictionaries are the paths of its folders."""

    folders: dict[tuple[str, ...], SourceFolder] = field(default_factory=dict)
    first_messages: dict[tuple[str, ...], SourceMessage] = field(default_factory=dict)
    messages: int = 0
    recorded: int = 0  # The number of messages that the state has a record of.
    contradicts_state: bool = False  # A recorded key denotes a different message.


def survey_source(
    source: Iterable[SourceItem], state: ImportState, *, verify: bool
) -> SourceSurvey:
    """Mark every message that is still in the source as seen, so that moves can be detected.

    With `verify`, the content must match as well, because two sources can use the same keys.
    """
    survey = SourceSurvey()
    with state.transaction():
        for item in source:
            if isinstance(item, SourceFolder):
                survey.folders[item.path] = item
            elif isinstance(item, SkippedItem):
                state.mark_seen(item.key)
                if item.key_prefix:
                    state.mark_prefix_seen(item.key_prefix)
            elif isinstance(item, SourceMessage):
                _add_message(survey, item, state, verify=verify)
    return survey


def has_filed_message(source: Iterable[SourceItem], state: ImportState) -> bool:
    """Return whether the source has a recorded message under another key."""
    for item in source:
        if isinstance(item, SourceMessage):
            digests = list_digests(read_if_possible(item))
            if any(map(state.find_unseen_copies, digests)):
                return True
    return False


def _add_message(
    survey: SourceSurvey, message: SourceMessage, state: ImportState, *, verify: bool
) -> None:
    survey.messages += 1
    if message.uid:
        survey.first_messages.setdefault(message.folder.path, message)
    record = state.get(message.key)
    if record is None:
        return
    if verify and _differs(message, record):
        survey.contradicts_state = True
        return
    if _has_reused_uid(message, record):
        state.save_misplaced(record)
        return
    survey.recorded += 1
    state.mark_seen(message.key)


def _has_reused_uid(message: SourceMessage, record: ImportRecord) -> bool:
    """Return whether a UID now denotes another message, as it may after a restore of the source."""
    if not message.uid or not record.digest:
        return False
    if message.received_ms is None or record.received_ms is None:
        return False
    # The date decides which messages are read, because some servers only estimate sizes.
    has_other_date = abs(message.received_ms - record.received_ms) >= 1000
    return has_other_date and _differs(message, record)


def _differs(message: SourceMessage, record: ImportRecord) -> bool:
    raw = read_if_possible(message)
    return bool(raw) and record.digest not in list_digests(raw)
