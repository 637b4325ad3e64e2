"""Random IMAP sessions on two gateways, checked against a model of the mailboxes."""

import sys
from pathlib import Path

# pytest adds the shared test modules to the path, but `python -m` does not.
_SUPPORT = str(Path(__file__).resolve().parents[2] / "support")
if _SUPPORT not in sys.path:
    sys.path.append(_SUPPORT)
