"""The configuration of filtering at delivery."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field, replace
from datetime import UTC, tzinfo

from mailraft.gateway.filtering.global_scripts import GlobalScripts
from mailraft.gateway.filtering.script_cache import CACHE_BYTES
from mailraft.sieve import DEFAULT_LIMITS, Limits, Settings


@dataclass(frozen=True, slots=True)
class FilterOptions:
    """The global scripts, and the circumstances in which all scripts run.

    `log_name` returns the name under which an account appears in the log. With
    `mailbox_autocreate`, `fileinto` creates a missing mailbox even without `:create`, and
    `mailbox_autosubscribe` says whether that mailbox is subscribed.
    """

    hostname: str = "localhost"
    global_scripts: GlobalScripts = field(default_factory=GlobalScripts)
    time_zone: tzinfo = UTC
    limits: Limits = DEFAULT_LIMITS
    settings: Settings = field(default_factory=Settings)
    cache_bytes: int = CACHE_BYTES
    log_name: Callable[[str], str] = lambda account_id: account_id
    mailbox_autocreate: bool = False
    mailbox_autosubscribe: bool = True

    def with_delimiter(self, characters: str) -> FilterOptions:
        """Return the options with another recipient delimiter for `:user` and `:detail`."""
        return replace(self, settings=replace(self.settings, recipient_delimiter=characters))
