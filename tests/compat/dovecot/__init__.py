"""A test that sends the same random IMAP commands to mailraft and to Dovecot."""

import sys
from pathlib import Path

# pytest puts the shared test helpers on the path, but `python -m` does not.
sys.path.append(str(Path(__file__).parents[2] / "support"))
