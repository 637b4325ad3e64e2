"""A Sieve interpreter (RFC 5228), which turns a script and a message into a list of actions.

The package is pure: it performs no I/O, reads no clock and executes no action.

Compiled scripts are not stored. Bytecode, as in Pigeonhole, would add a format that every later
release must read.

An asynchronous interpreter would make every test a coroutine for the sake of a few lookups.

Resolving `include` at compile time would make a compiled script depend on other scripts, and would
force users to upload them in a fixed order. Includes are instead checked when a script is
activated, and resolved again in every run.

These alternatives were rejected:

- No library fits: sifter3 rejects most scripts that mail server distributions ship, sievelib
  evaluates nothing, and sieve-rs is licensed under the AGPL.
- Running Pigeonhole's `sieve-test` would cost a process per delivery and require Dovecot.
- Generating Python source would be somewhat faster, but a quoting mistake would let a user run code
  in the gateway.
- Python's `re` backtracks, so one `:regex` test could occupy a gateway for hours.
"""

from mailraft.sieve.actions import (
    Action,
    MarkDuplicate,
    Notification,
    Notify,
    Redirect,
    Reject,
    Store,
    Vacation,
)
from mailraft.sieve.context import Context, Envelope, MailboxInfo
from mailraft.sieve.errors import LimitExceededError, ScriptError
from mailraft.sieve.extensions import CAPABILITIES, DEPRECATED_CAPABILITIES
from mailraft.sieve.extensions.enotify import NOTIFY_METHODS
from mailraft.sieve.inclusions import check_includes
from mailraft.sieve.interpreter import Result, compile_script, run
from mailraft.sieve.limits import DEFAULT_LIMITS, Limits
from mailraft.sieve.message import Message
from mailraft.sieve.runtime import Script
from mailraft.sieve.settings import Settings

__all__ = [
    "CAPABILITIES",
    "DEFAULT_LIMITS",
    "DEPRECATED_CAPABILITIES",
    "NOTIFY_METHODS",
    "Action",
    "Context",
    "Envelope",
    "LimitExceededError",
    "Limits",
    "MailboxInfo",
    "MarkDuplicate",
    "Message",
    "Notification",
    "Notify",
    "Redirect",
    "Reject",
    "Result",
    "Script",
    "ScriptError",
    "Settings",
    "Store",
    "Vacation",
    "check_includes",
    "compile_script",
    "run",
]
