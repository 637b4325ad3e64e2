"""Finds the real mail that the in-process tests read.

The large corpus is never looked for beside the checkout, because the inputs and the duration of a
test would then depend on where the repository was cloned.
"""

from __future__ import annotations

import os
from pathlib import Path

from mailraft.migrate.corpus import default_path


def list_corpora() -> list[Path]:
    """Return the path of the repository's sample, and the one in MAILRAFT_CORPUS if that is set."""
    named = os.environ.get("MAILRAFT_CORPUS")
    return [default_path(), Path(named)] if named else [default_path()]
