"""The sessions of browsers, which are expiring documents of the user's account."""

from __future__ import annotations

import secrets
from contextlib import suppress
from dataclasses import asdict, dataclass, field, replace
from typing import Final, NamedTuple

from mailraft.accounts.logins.web_documents import SESSIONS_PREFIX
from mailraft.client import errors
from mailraft.web.records.key import hash_secret
from mailraft.web.records.store import WebRecordStore

SESSIONS_PER_ACCOUNT_MAX: Final = 10
IDLE_TIMEOUT_MS: Final = 3_600_000
LIFETIME_MS: Final = 12 * 3_600_000
SECOND_FACTOR_TIMEOUT_MS: Final = 900_000  # This leaves time to install an authenticator app.
EXTENSION_INTERVAL_MS: Final = 60_000  # Most requests therefore write nothing.
# A web process of 0.7.0 could not check a single sign-on, so it must be unable to read its cookie.
_COOKIE_CONTEXT: Final = "cookie"
_SSO_COOKIE_CONTEXT: Final = "sso cookie"


class ProviderLogin(NamedTuple):
    """What the OpenID provider has confirmed in a single sign-on.

    `authenticated_time_ms` is when the user last entered credentials there, or 0 if it is unknown.
    `has_stored_password` tells whether the account had a primary password in the store.
    """

    issuer: str
    subject: str
    authenticated_time_ms: int = 0
    has_stored_password: bool = False


@dataclass(frozen=True, slots=True)
class SessionLogin:
    """What a browser has proved. A one-time link logs in to the hidden web account.

    `modseq` is the account's MODSEQ at the login, and `factor_id` is empty unless it was an admin.
    LDAP and the hook report no changes, so their credentials are kept in order to check them again.
    """

    account_id: str
    incarnation: str = ""
    modseq: int = 0
    factor_id: str = ""
    awaits_second_factor: bool = False
    login_name: str = ""
    external_password: str = field(default="", repr=False)
    is_link: bool = False
    previous_login_ms: int = 0
    provider: ProviderLogin | None = None
    session_id: str = ""  # This identifies the login in the mail log and in the deletion log.

    @property
    def has_external_password(self) -> bool:
        """Whether the user's password is kept by LDAP, the hook or the OpenID provider."""
        if self.provider is not None:
            return not self.provider.has_stored_password
        return bool(self.external_password)


@dataclass(frozen=True, slots=True)
class WebSession:
    """A stored session. Its record cannot be decrypted without `secret`, which the browser has."""

    login: SessionLogin
    secret: str = field(repr=False)
    created_time_ms: int
    extended_time_ms: int
    etag: str | None = None


class WebSessions:
    """Creates, finds and ends sessions. It does not check whether their logins are still valid."""

    def __init__(self, records: WebRecordStore) -> None:
        self._records = records

    async def create(self, login: SessionLogin) -> str:
        """Create a session and return its cookie. Beyond the limit, the next to expire end."""
        records, account_id = self._records, login.account_id
        session = WebSession(login, secrets.token_hex(32), records.now_ms(), records.now_ms())
        await self._write(session)
        # Counting after the write keeps the limit when several processes create sessions at once.
        documents = await records.list_documents(account_id, SESSIONS_PREFIX)
        others = [each for each in documents if each.name != _format_name(session.secret)]
        # In this order, logins without the second factor cannot displace an admin's active session.
        others.sort(key=lambda each: each.expire_time_ms, reverse=True)
        for each in others[SESSIONS_PER_ACCOUNT_MAX - 1 :]:
            await records.delete(account_id, each.name)
        context = _SSO_COOKIE_CONTEXT if login.provider else _COOKIE_CONTEXT
        return records.key.encrypt({"account": account_id, "secret": session.secret}, context)

    async def find(self, cookie: str) -> WebSession | None:
        """Return the session of a cookie, or None. A forged cookie causes no call to the store."""
        key = self._records.key
        fields = key.decrypt(cookie, _COOKIE_CONTEXT) or key.decrypt(cookie, _SSO_COOKIE_CONTEXT)
        if fields is None:
            return None
        secret = fields["secret"]
        record = await self._records.read(fields["account"], _format_name(secret), secret)
        if record is None:
            return None
        times_ms = record.value["created_time_ms"], record.value["extended_time_ms"]
        login = SessionLogin(**record.value["login"])
        login = replace(login, session_id=record.value.get("session_id", ""))
        if provider := record.value.get("provider"):
            login = replace(login, provider=ProviderLogin(*provider))
        return WebSession(login, secret, *times_ms, record.etag)

    def needs_extension(self, session: WebSession) -> bool:
        """Return whether it is time to restart the idle timeout of a session."""
        return self._records.now_ms() >= session.extended_time_ms + EXTENSION_INTERVAL_MS

    async def extend(self, session: WebSession) -> None:
        """Restart the idle timeout, unless the session has been ended or extended meanwhile."""
        # An admin must still see the status page while the disks are full.
        with suppress(errors.EtagMismatchError, errors.ResourceExhaustedError):
            await self._write(replace(session, extended_time_ms=self._records.now_ms()))

    async def end(self, session: WebSession) -> None:
        """End a session in all web processes."""
        await self._records.delete(session.login.account_id, _format_name(session.secret))

    async def _write(self, session: WebSession) -> None:
        login = session.login
        lifetime_ms = SECOND_FACTOR_TIMEOUT_MS if login.awaits_second_factor else LIFETIME_MS
        fields = asdict(login)
        provider = fields.pop("provider")  # A web process of 0.7.0 rejects unknown login fields.
        session_id = fields.pop("session_id")
        value = {
            "login": fields,
            "session_id": session_id,
            "provider": provider,
            "created_time_ms": session.created_time_ms,
            "extended_time_ms": session.extended_time_ms,
        }
        await self._records.write(
            login.account_id,
            _format_name(session.secret),
            value,
            session.secret,
            expire_time_ms=min(
                session.created_time_ms + lifetime_ms, session.extended_time_ms + IDLE_TIMEOUT_MS
            ),
            if_etag=session.etag,
        )


def _format_name(secret: str) -> str:
    return SESSIONS_PREFIX + hash_secret(secret)
