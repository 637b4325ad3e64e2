"""The bearer tokens of the provisioning API."""

from __future__ import annotations

import re
import secrets
from collections.abc import Mapping
from typing import Any, Final, NamedTuple

from mailraft.accounts.administration.authority import AdminAuthority
from mailraft.accounts.logins.web_documents import PREFIX
from mailraft.common.errors import ClusterError, SettingsError
from mailraft.web.records.key import hash_secret, is_same_secret
from mailraft.web.records.store import WebRecordNotFoundError, WebRecordStore
from mailraft.wire.name_search import WEB_ACCOUNT

TOKENS_PREFIX: Final = f"{PREFIX}tokens/"
_NAME: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,63}")
# The fixed prefix lets secret scanners recognize a token, and the name shows which one to revoke.
_TOKEN: Final = re.compile(rf"mailraft_({_NAME.pattern})_[0-9a-f]{{48}}")


class ApiToken(NamedTuple):
    """A token without its secret. `id` is never reused, and an expiry of 0 means never."""

    name: str
    id: str
    authority: AdminAuthority
    created_time_ms: int
    expire_time_ms: int


class ApiTokens:
    """Creates, verifies and revokes tokens. Only their digests are stored."""

    def __init__(self, records: WebRecordStore) -> None:
        self._records = records

    async def create(
        self, name: str, authority: AdminAuthority, lifetime_ms: int = 0, *, dry_run: bool = False
    ) -> tuple[ApiToken, str]:
        """Create a token, and return it with its secret text, which is empty in a dry run."""
        document = _format_document_name(name)
        if await self._records.get_document(WEB_ACCOUNT, document):
            raise ClusterError(
                f"the token {name} already exists",
                f"choose another name, or revoke it first: mailraft token revoke {name}",
            )
        text, now_ms = f"mailraft_{name}_{secrets.token_hex(24)}", self._records.now_ms()
        value = {
            "id": secrets.token_hex(8),
            "digest": hash_secret(text),
            "authority": authority.to_json(),
            "created_time_ms": now_ms,
            "expire_time_ms": lifetime_ms and now_ms + lifetime_ms,
        }
        if not dry_run:
            await self._records.create_web_account()
            await self._records.write(WEB_ACCOUNT, document, value)
        return _parse(name, value), "" if dry_run else text

    async def verify(self, text: str) -> ApiToken | None:
        """Return the token that a client has sent, or None if it is unknown, expired or revoked."""
        if (match := _TOKEN.fullmatch(text)) is None:
            return None
        record = await self._records.read(WEB_ACCOUNT, _format_document_name(match[1]))
        if record is None or not is_same_secret(record.value["digest"], hash_secret(text)):
            return None
        token = _parse(match[1], record.value)
        return None if self.is_expired(token) else token

    def is_expired(self, token: ApiToken) -> bool:
        """Return whether a token has expired. It is listed until it is revoked."""
        return 0 < token.expire_time_ms <= self._records.now_ms()

    async def list(self) -> dict[str, ApiToken | None]:
        """Return all tokens by name. None stands for one that is not valid under this web key."""
        tokens = {}
        for document in await self._records.list_documents(WEB_ACCOUNT, TOKENS_PREFIX):
            name = document.name.removeprefix(TOKENS_PREFIX)
            record = self._records.decrypt(WEB_ACCOUNT, document)
            tokens[name] = _parse(name, record.value) if record else None
        return tokens

    async def exclude_domain(self, name: str, domain: str) -> None:
        """Remove one of a token's domains, and keep its secret. Raises EtagMismatchError."""
        document = _format_document_name(name)
        if record := await self._records.read(WEB_ACCOUNT, document):
            authority = _parse(name, record.value).authority.exclude_domain(domain)
            value = record.value | {"authority": authority.to_json()}
            await self._records.write(WEB_ACCOUNT, document, value, if_etag=record.etag)

    async def revoke(self, name: str, *, dry_run: bool = False) -> None:
        """Delete a token. Raises WebRecordNotFoundError."""
        document = _format_document_name(name)
        if not await self._records.get_document(WEB_ACCOUNT, document):
            raise WebRecordNotFoundError(
                f"the token {name} does not exist", "list the tokens: mailraft token list"
            )
        if not dry_run:
            await self._records.delete(WEB_ACCOUNT, document)


def _format_document_name(name: str) -> str:
    if not _NAME.fullmatch(name):
        raise SettingsError(
            "the name of a token must have 1 to 64 letters, digits, dots, hyphens or underscores, "
            "and must begin with a letter or a digit"
        )
    return TOKENS_PREFIX + name


def _parse(name: str, value: Mapping[str, Any]) -> ApiToken:
    authority = AdminAuthority.from_json(value["authority"])
    return ApiToken(name, value["id"], authority, value["created_time_ms"], value["expire_time_ms"])
