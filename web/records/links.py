"""One-time links that log in an admin without an account, a password or a second factor."""

from __future__ import annotations

import secrets
from typing import Final

from mailraft.accounts.logins.web_documents import PREFIX, SESSIONS_PREFIX
from mailraft.client import AsyncClient, errors
from mailraft.web.records.key import WebKey, hash_secret
from mailraft.web.records.store import WebRecordStore
from mailraft.wire.name_search import WEB_ACCOUNT

LINK_PATH: Final = "/login/link"
LINK_LIFETIME_MS: Final = 3_600_000
_LINKS_PREFIX: Final = f"{PREFIX}links/"


async def create_login_link(client: AsyncClient, key: bytes, url: str) -> str:
    """Return a new link to the web process whose public address is `url`."""
    records, secret = WebRecordStore(client, WebKey(key)), secrets.token_hex(20)
    await records.create_web_account()
    name, expire_time_ms = _LINKS_PREFIX + hash_secret(secret), records.now_ms() + LINK_LIFETIME_MS
    await records.write(WEB_ACCOUNT, name, {}, expire_time_ms=expire_time_ms)
    return f"{url.rstrip('/')}{LINK_PATH}/{secret}"


async def redeem_login_link(records: WebRecordStore, secret: str) -> bool:
    """Invalidate a link, and return whether it was valid. At most one caller gets True."""
    name = _LINKS_PREFIX + hash_secret(secret)
    if (record := await records.read(WEB_ACCOUNT, name)) is None:
        return False
    try:
        await records.delete(WEB_ACCOUNT, name, record.etag)
    except errors.EtagMismatchError:
        return False
    return True


async def revoke_login_links(records: WebRecordStore, *, dry_run: bool = False) -> int:
    """Invalidate all unused links and the sessions that links have opened, and count them."""
    count = 0
    for prefix in (_LINKS_PREFIX, SESSIONS_PREFIX):
        for document in await records.list_documents(WEB_ACCOUNT, prefix):
            count += 1
            if not dry_run:
                await records.delete(WEB_ACCOUNT, document.name)
    return count
