"""Builds root file systems that have the Dovecot of a Debian release."""

from __future__ import annotations

from pathlib import Path

from debian_hosts import Release
from derived_roots import INSTALL, derive_root

PACKAGES = "dovecot-imapd dovecot-lmtpd dovecot-pop3d dovecot-sieve"
VMAIL_ID = 5000


def build_dovecot_root(release: Release) -> Path:
    """Return a cached copy of the release's root, with Dovecot and the user vmail."""
    commands = (f"{INSTALL} {PACKAGES}", f"useradd --uid {VMAIL_ID} --user-group vmail")
    return derive_root(release, "dovecot", commands)
