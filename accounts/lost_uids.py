"""Records the UIDs that a lost cluster may have assigned after its backup was made.

A client that knows such a UID has a message that the restored cluster lacks, and its copy may be
the last one. The ranges are stored by the UIDVALIDITY that the restore has given each mailbox.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Final

from mailraft.client import AsyncClient
from mailraft.wire.documents import RESTORE_MARKERS

DOCUMENT: Final = f"{RESTORE_MARKERS.prefix}missing-uids"
LIFETIME_MS: Final = 365 * 86_400_000


def encode(ranges: Mapping[int, range]) -> bytes:
    """Return the content of the document for some ranges of UIDs, by UIDVALIDITY."""
    members = {str(key): [each.start, each.stop] for key, each in ranges.items()}
    return json.dumps(members, separators=(",", ":")).encode()


async def read_ranges(client: AsyncClient, account_id: str) -> dict[int, range]:
    """Return the UIDs that may have been lost in the mailboxes of an account, by UIDVALIDITY."""
    found = await client.get_documents(account_id, [DOCUMENT])
    try:
        members = json.loads(found[DOCUMENT].content)
        return {int(key): range(*each) for key, each in members.items()}
    except AttributeError, LookupError, TypeError, ValueError:
        return {}


async def read_lost_uids(client: AsyncClient, account_id: str, uid_validity: int) -> range:
    """Return the UIDs that may have been lost in a mailbox. The range is usually empty."""
    return (await read_ranges(client, account_id)).get(uid_validity, range(0))
