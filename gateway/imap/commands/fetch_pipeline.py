"""Runs pipelined FETCH commands for single messages as one download (RFC 9051 section 5.5).

Clients such as mbsync send one command for each message. Commands that had already arrived when
the changes of the mailbox were read need no check of their own: that read includes every write that
was acknowledged before the client sent them.
"""

from __future__ import annotations

import re
from collections import deque
from typing import TYPE_CHECKING, Final

from mailraft.gateway.imap.grammar.scanner import TAG
from mailraft.gateway.mailboxes import uids

if TYPE_CHECKING:
    from mailraft.gateway.imap.connection import ImapConnection

COMMANDS_MAX: Final = 1_000
COMPLETED: Final = "Fetch completed"
INCOMPLETE: Final = "[EXPUNGEISSUED] Some of the requested messages no longer exist"
# The groups are the tag, the command, the number and the items. A brace could begin a literal.
_FETCH = re.compile(rb"(%b)( (?:UID )?FETCH )([1-9]\d{0,9})( [^{]+)" % TAG.pattern, re.IGNORECASE)


def find_similar_commands(connection: ImapConnection) -> list[tuple[str, int]]:
    """Return the tags and numbers of the buffered commands that continue the running FETCH.

    They follow it directly, and differ from it only in their tags and their ascending numbers.
    """
    found: list[tuple[str, int]] = []
    reader = connection.reader
    # While the store fails, each command would read ahead for all others in vain.
    if not reader.pending or connection.has_last_command_failed:
        return found
    if first := _FETCH.fullmatch(reader.command_line):
        number, text = int(first[3]), first.group(2, 4)
        for line in reader.peek_lines():
            match = _FETCH.fullmatch(line)
            if not match or match.group(2, 4) != text or int(match[3]) <= number:
                break
            number = int(match[3])
            found.append((match[1].decode("ascii"), number))
            if len(found) == COMMANDS_MAX:
                break
    return found


class FetchPipeline:
    """Sends the tagged responses of all commands but the last between the FETCH responses.

    A command stays in the input buffer until it starts. An error therefore fails only the running
    command, and the command loop reads the others as usual. `ranges` has the UIDs of all commands.
    """

    def __init__(
        self, connection: ImapConnection, uid: int, commands: list[tuple[str, int]], by_uid: bool
    ) -> None:
        self._connection, self._uid, self._is_sent = connection, uid, False
        self._waiting = deque[tuple[str, int]]()
        known = connection.require_selected().uid_map
        for tag, number in commands:
            if not (known.to_sequence_number(number) if by_uid else number <= len(known)):
                break
            self._waiting.append((tag, number if by_uid else known.to_uid(number)))
        self.ranges = uids.group_consecutive([uid, *(each for _, each in self._waiting)])

    def start_message(self, uid: int) -> None:
        """Complete the commands before the one for this UID, whose messages were expunged."""
        while self._uid < uid:
            self._start_next()

    def end_message(self) -> None:
        """Record that the message of the running command has been sent."""
        self._is_sent = True
        if self._waiting:
            self._start_next()

    def finish(self) -> str:
        """Complete all commands but the last, and return the text of its tagged response."""
        while self._waiting:
            self._start_next()
        return self._text

    @property
    def _text(self) -> str:
        return COMPLETED if self._is_sent else INCOMPLETE

    def _start_next(self) -> None:
        tag, self._uid = self._waiting.popleft()
        self._connection.continue_with_pipelined_fetch(self._text, tag)
        self._is_sent = False
