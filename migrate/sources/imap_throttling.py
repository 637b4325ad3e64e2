"""Recognizes that an IMAP server is throttling the client, and waits before the next attempt."""

from __future__ import annotations

import logging
import re
from time import sleep
from typing import Final

from mailraft.common.errors import UnreachableError

log = logging.getLogger(__name__)

DELAY_MAX_S: Final = 60.0
TOTAL_WAIT_MAX_S: Final = 900.0
# Servers also report a permanently damaged message as unavailable, so these retries are few.
UNAVAILABLE_RETRIES: Final = 3

_SUGGESTED_DELAY = re.compile(r"Backoff Time: *(\d{1,12}) *milliseconds", re.IGNORECASE)
_THROTTLED = re.compile(
    r"\[(?:THROTTLED|LIMIT|OVERQUOTA)\]|\b(?:is|are|being) throttled|rate limit|bandwidth limit"
    r"|too many (?:requests|commands|(?:simultaneous )?connections)",
    re.IGNORECASE,
)
_UNAVAILABLE = re.compile(
    r"\[(?:UNAVAILABLE|INUSE)\]|server unavailable|try again later", re.IGNORECASE
)


def is_temporary(error: Exception) -> bool:
    """Return whether an IMAP server's error indicates that the command may succeed later."""
    return any(each.search(str(error)) for each in (_SUGGESTED_DELAY, _THROTTLED, _UNAVAILABLE))


class ThrottleBackoff:
    """Computes and waits for the delays between the retries of one IMAP command."""

    def __init__(self, host: str) -> None:
        self._host, self._retries, self._waited_s = host, 0, 0.0

    def wait(self, error: Exception) -> bool:
        """Wait and return True if the command should be retried after this error.

        Raises UnreachableError if throttling persists, because it would affect all other messages.
        """
        suggested = _SUGGESTED_DELAY.search(str(error))
        throttled = suggested or _THROTTLED.search(str(error))
        if not throttled and (not is_temporary(error) or self._retries >= UNAVAILABLE_RETRIES):
            return False
        delay_s = min(DELAY_MAX_S, 2.0**self._retries)
        if suggested:
            delay_s = max(delay_s, int(suggested[1]) / 1000)
        if self._waited_s + delay_s > TOTAL_WAIT_MAX_S:
            raise UnreachableError(
                f"{self._host} keeps throttling the import: {error}",
                "run the import again later; it resumes where it stopped",
            ) from None
        log.warning("retrying in %.0f s, because %s responded: %s", delay_s, self._host, error)
        sleep(delay_s)
        self._retries += 1
        self._waited_s += delay_s
        return True
