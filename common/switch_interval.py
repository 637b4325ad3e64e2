"""Lets the event loop take the GIL back soon while a worker thread computes.

The event loop releases the GIL for each system call, and a short request makes dozens of those.
With Python's default, a thread that runs Python code would keep the GIL for 5 ms each time.
"""

from __future__ import annotations

import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

SHORT_INTERVAL_S: Final = 0.0002


class _SwitchInterval:
    """The switch interval of the process, which is short while any thread needs that."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._users = 0
        self._usual_s = sys.getswitchinterval()

    @contextmanager
    def shorten(self) -> Iterator[None]:
        """Shorten the interval until the last of these blocks has ended."""
        with self._lock:
            self._users += 1
            sys.setswitchinterval(SHORT_INTERVAL_S)
        try:
            yield
        finally:
            with self._lock:
                self._users -= 1
                if not self._users:
                    sys.setswitchinterval(self._usual_s)


switch_interval: Final = _SwitchInterval()
