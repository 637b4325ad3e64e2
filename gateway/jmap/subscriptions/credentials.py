"""The credential that has created a push subscription, and with which it ends."""

from __future__ import annotations

import hashlib
from typing import Final, Literal, NamedTuple

from mailraft.accounts.logins.revocation import find_revocation
from mailraft.gateway.auth.authenticator import SecretKind
from mailraft.gateway.auth.logins import AuthenticatedUser, LoginCredentials
from mailraft.v1 import login_pb2

LIFETIME_MAX_MS: Final = 7 * 86_400_000
# Another back end does not report a changed password. RFC 8620 allows no lower maximum.
UNWATCHED_LIFETIME_MAX_MS: Final = 2 * 86_400_000


class PushCredential(NamedTuple):
    """Identifies a credential without anything from which it could be guessed.

    `name` is the name of a stored password, or the digest of a token. It is empty for the password
    of another back end. `modseq` is that of the account at the login.
    """

    kind: Literal["stored", "token", "external"]
    name: str
    incarnation: str
    modseq: int
    expire_time_ms: int = 0

    @classmethod
    def from_login(cls, user: AuthenticatedUser, sent: LoginCredentials) -> PushCredential | None:
        """Return the credential of a login, or None if it belongs to a master user."""
        if user.master is not None:
            return None
        if sent.kind is SecretKind.TOKEN:
            digest = hashlib.sha256(sent.secret.encode()).hexdigest()
            return cls("token", digest, user.incarnation, user.modseq, user.expire_time_ms)
        if user.password_name is None:
            return cls("external", "", user.incarnation, user.modseq)
        return cls("stored", user.password_name, user.incarnation, user.modseq)

    def matches(self, other: PushCredential) -> bool:
        """Return whether two credentials that are not revoked are the same."""
        return self.kind == other.kind and self.name == other.name

    def is_revoked(self, incarnation: str, state: login_pb2.GetLoginStateResponse) -> bool:
        """Return whether the credential no longer gives access to an incarnation of its account."""
        if incarnation != self.incarnation:
            return True
        password_name = self.name if self.kind == "stored" else None
        return find_revocation(state, self.modseq, password_name) is not None

    def compute_expiry_max_ms(self, now_ms: int) -> int:
        """Return the latest time until which a subscription may be created or extended."""
        if self.expire_time_ms:
            return min(self.expire_time_ms, now_ms + LIFETIME_MAX_MS)
        return now_ms + (LIFETIME_MAX_MS if self.kind == "stored" else UNWATCHED_LIFETIME_MAX_MS)
