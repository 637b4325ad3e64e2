"""The account on whose behalf the running task works."""

from __future__ import annotations

from contextvars import ContextVar
from typing import Final

# A server sets this to the account of the call, batch item or command that it is serving. It only
# decides whose share is used, so work without an account may leave the default.
current_account: Final = ContextVar("current_account", default="")
