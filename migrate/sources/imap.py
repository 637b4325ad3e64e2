"""An import source that reads from an IMAP server: imaps://user@host, or imap:// with STARTTLS."""

from __future__ import annotations

import contextlib
import re
import ssl
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from functools import partial
from itertools import accumulate, chain, count
from pathlib import Path
from typing import Any
from urllib.parse import unquote, urlsplit

from imapclient import IMAPClient, SocketTimeout
from imapclient.exceptions import IMAPClientAbortError, IMAPClientError, LoginError

from mailraft.client import MailboxRole
from mailraft.common.errors import (
    CertificateError,
    ClusterError,
    CorpusError,
    SettingsError,
    UnreachableError,
)
from mailraft.common.tls_client import create_client_context
from mailraft.migrate import header
from mailraft.migrate.acl_files import ForeignAclEntry, build_unreadable_acl, parse_imap_acl
from mailraft.migrate.folders import INBOX, decode_name, infer_role
from mailraft.migrate.marks import to_keyword
from mailraft.migrate.sources import imap_responses
from mailraft.migrate.sources.disk_map import DiskMap
from mailraft.migrate.sources.imap_listing import list_folder
from mailraft.migrate.sources.imap_login import (
    PASSWORD_VARIABLE,
    BearerToken,
    log_in,
    obtain_secret,
)
from mailraft.migrate.sources.imap_throttling import ThrottleBackoff, is_temporary
from mailraft.migrate.sources.source import (
    Pop3Identity,
    SkippedItem,
    SourceFolder,
    SourceMessage,
    build_unreadable_folder,
)
from mailraft.mime.encoded_words import decode_words
from mailraft.wire.limits import UPLOAD_MAX_BYTES

Fetched = dict[bytes, Any] | str  # The FETCH data items of a message, or an error message.

PORTS = {"imap": 143, "imaps": 993}
LOOPBACK = {"localhost", "127.0.0.1", "::1"}
CONNECT_DEADLINE_S, RESPONSE_DEADLINE_S = 20.0, 120.0
LIST_BATCH_SIZE = 500
# A distant server completes only a few commands per second, so each FETCH requests several
# messages.
FETCHED_MAX, FETCHED_MAX_BYTES = 32, 4 * 1024 * 1024
# If the server disconnects at more consecutive messages than this, its storage has probably failed.
ABORTED_MESSAGES_MAX = 100

# The special-use attributes are from RFC 6154. Those for folders that cannot be selected are from
# RFC 3501 section 7.2.2.
_ROLES = {
    b"\\all": MailboxRole.ALL,
    b"\\archive": MailboxRole.ARCHIVE,
    b"\\drafts": MailboxRole.DRAFTS,
    b"\\flagged": MailboxRole.FLAGGED,
    b"\\important": MailboxRole.IMPORTANT,
    b"\\junk": MailboxRole.JUNK,
    b"\\sent": MailboxRole.SENT,
    b"\\trash": MailboxRole.TRASH,
}
_NOT_SELECTABLE = {b"\\noselect", b"\\nonexistent"}
_KEYWORDS = {
    "\\answered": "$answered",
    "\\draft": "$draft",
    "\\flagged": "$flagged",
    "\\seen": "$seen",
    "forwarded": "$forwarded",
}
_PLACEHOLDER_AUTHOR = re.compile(rb'\s*"?Microsoft Exchange Server[^@]*')


class _ConnectionClosedError(UnreachableError):
    """The server accepted a new login, but closed the connection during the same command again."""


def open_server(
    url: str, password_file: Path | None = None, token_file: Path | None = None, password: str = ""
) -> ImapSource:
    """Return the import source for an IMAP URL, and obtain its password or OAuth token.

    Raises SettingsError if the URL lacks a user or host, or contains a password.
    """
    try:
        parts = urlsplit(url)
        port = parts.port or PORTS[parts.scheme]
    except ValueError, KeyError:
        raise SettingsError(f"{url} is not a valid IMAP URL", "imaps://user@host") from None
    if parts.password is not None:
        hint = f"put it in {PASSWORD_VARIABLE} or a file, because other users can see arguments"
        raise SettingsError("the URL must not contain a password", hint)
    if not parts.username or not parts.hostname or parts.path.strip("/"):
        raise SettingsError(f"{url} is not a valid IMAP URL", "imaps://user@host")
    user = unquote(parts.username)
    return ImapSource(
        parts.hostname,
        port,
        user,
        password or obtain_secret(f"{user} at {parts.hostname}", password_file, token_file),
        tls=parts.scheme == "imaps",
    )


class ImapSource:
    """An import source that reads an IMAP account without changing it, not even Seen flags.

    Each command is retried once after a lost connection, and repeatedly while it is throttled.
    """

    def __init__(
        self, host: str, port: int, user: str, secret: str | BearerToken, *, tls: bool
    ) -> None:
        self.name = f"{user}@{host}" + ("" if port in PORTS.values() else f"-{port}")
        self._host, self._port, self._tls = host, port, tls
        self._user, self._secret = user, secret
        # The asterisk is Dovecot's customary auth_master_user_separator.
        self.owner, _, self.master_user = user.partition("*")
        self._client: IMAPClient | None = None
        self._selected, self._status = b"", dict[bytes, Any]()
        self._uid_validities: dict[bytes, int] = {}
        self._bodies: dict[tuple[bytes, int], Fetched | None] = {}
        self._fetch_next = 1
        self._aborted_messages = 0
        self._listed_ids = DiskMap()
        # This returns whether the POP3 UIDLs of the import are derived from GUIDs.
        self.needs_guids: Callable[[], bool] = lambda: False
        self.reads_rights = False

    def close(self) -> None:
        if self._client:
            self._client.__exit__(None, None, None)  # This logs out and ignores errors.
            self._client = None

    def size_bytes(self) -> int:
        """Return 0, because the size is unknown until all messages have been listed."""
        return 0

    # ---- Folders and messages --------------------------------------------------------------------

    def __iter__(self) -> Iterator[SourceFolder | SourceMessage | SkippedItem]:
        own, others = self._run_command(b"", _read_namespaces)
        listed, malformed = self._run_command(b"", imap_responses.list_mailboxes)
        for line in malformed:
            yield SkippedItem(repr(line)[1:], "the server's LIST response cannot be parsed")
        # LIST has no count, so only the absence of the INBOX shows that it is incomplete.
        if b"INBOX" not in map(bytes.upper, listed):
            reason = "the server does not list it"
            if self.master_user:
                reason = "the server hides it; a master user needs the setting acl_user in Dovecot"
            yield build_unreadable_folder((INBOX,), reason)
        self._listed_ids = DiskMap()
        subscribed = self._run_command(b"", _list_subscribed)
        declared_roles = {
            _ROLES.get(attribute) for attributes, _ in listed.values() for attribute in attributes
        }
        paths: set[tuple[str, ...]] = set()
        for name, (attributes, separator) in sorted(listed.items()):
            path = _to_path(name, separator, own)
            if attributes & _NOT_SELECTABLE or not path:
                continue
            if name.startswith(others):
                yield SkippedItem(
                    "/".join(path), "shared folder or folder of another user", lost=False
                )
                continue
            path = _make_unique(path, paths)
            paths.add(path)
            role = next((_ROLES[each] for each in sorted(attributes) if each in _ROLES), None)
            # The server gave this role to another folder.
            if role is None and infer_role(path) in declared_roles:
                role = MailboxRole.NONE
            folder = SourceFolder(path, role, subscribed=name in subscribed or not subscribed)
            try:
                yield from self._iter_folder(name, folder)
            except IMAPClientError as error:
                yield build_unreadable_folder(path, f"the server returned an error: {error}")

    def _iter_folder(
        self, name: bytes, folder: SourceFolder
    ) -> Iterator[SourceFolder | SourceMessage | SkippedItem]:
        examine = partial(self._examine, name)
        status, uids, problem = list_folder(examine, partial(self._search, name))
        folder = replace(
            folder,
            uid_validity=int(status.get(b"UIDVALIDITY", 0)),
            uid_next=int(status.get(b"UIDNEXT", 0)),
            highest_modseq=int(status.get(b"HIGHESTMODSEQ", 0)),
            acl=self._read_acl(name) if self.reads_rights else (),
        )
        yield folder
        if problem:
            yield build_unreadable_folder(folder.path, problem)
        for start in range(0, len(uids), LIST_BATCH_SIZE):
            yield from self._iter_batch(name, folder, uids[start : start + LIST_BATCH_SIZE])

    def _examine(self, name: bytes) -> dict[bytes, int]:
        self._selected = b""  # Select it again, because the cached status may be stale.
        return self._run_command(name, lambda _: self._status)

    def _search(self, name: bytes, first: int, last: int) -> list[int]:
        found = self._run_command(name, lambda client: client.search(["UID", f"{first}:{last}"]))
        # A repeated or foreign UID would hide a missing one in the count.
        return sorted({uid for uid in found if first <= uid <= last})

    def _read_acl(self, name: bytes) -> tuple[ForeignAclEntry, ...]:
        if not self._run_command(b"", lambda client: client.has_capability("ACL")):
            return ()
        try:
            pairs = self._run_command(b"", partial(imap_responses.get_acl, name=name))
        except IMAPClientError as error:
            return build_unreadable_acl(f"the access control list ({error})")
        return parse_imap_acl(pairs, self.owner)

    def _iter_batch(
        self, name: bytes, folder: SourceFolder, uids: Sequence[int]
    ) -> Iterator[SourceMessage | SkippedItem]:
        known = self._fetch(
            name, uids, ["FLAGS", "INTERNALDATE", "RFC822.SIZE", *self._choose_id_items()]
        )
        guids = self._fetch_guids(name, uids) if folder.path == (INBOX,) else {}
        sizes = {
            uid: each.get(b"RFC822.SIZE", 0)
            for uid, each in sorted(known.items())
            if not isinstance(each, str)
        }
        prefetched = {uid: size for uid, size in sizes.items() if self._is_first_copy(known[uid])}
        for uid in uids:
            fetched = known.get(uid, {})
            key = f"{'/'.join(folder.path)}/{folder.uid_validity}/{uid}"
            location = f"{'/'.join(folder.path)}, UID {uid}"
            if isinstance(fetched, str) or b"INTERNALDATE" not in fetched:
                if not self._is_gone(name, uid):
                    reason = (
                        fetched
                        if isinstance(fetched, str)
                        else "the server sent no data for this message"
                    )
                    yield SkippedItem(location, reason, key=key)
            elif sizes[uid] > UPLOAD_MAX_BYTES:
                yield SkippedItem(location, f"larger than {UPLOAD_MAX_BYTES} bytes")
            else:
                flags = {each.decode("latin-1") for each in fetched.get(b"FLAGS", ())}
                received = fetched.get(b"INTERNALDATE")
                yield SourceMessage(
                    folder,
                    key=key,
                    name=location,
                    read=partial(self._read, name, uid, prefetched),
                    size_bytes=sizes[uid],
                    keywords=tuple(sorted(_to_keywords(flags))),
                    deleted="\\deleted" in map(str.lower, flags),
                    received_ms=int(received.timestamp() * 1000) if received else None,
                    uid=uid,
                    original_id=_get_original_id(fetched),
                    pop3=Pop3Identity(guid=guids.get(uid, "")),
                    is_remote=True,
                )

    def _is_first_copy(self, fetched: Fetched) -> bool:
        """Note the ID of a listed message, and return whether no earlier message has had it."""
        original_id = "" if isinstance(fetched, str) else _get_original_id(fetched)
        if not original_id:
            return True
        is_first = not self._listed_ids.get(original_id)
        self._listed_ids.put(original_id, "listed")
        return is_first

    def _fetch_guids(self, name: bytes, uids: Sequence[int]) -> dict[int, str]:
        """Return Dovecot's GUIDs by UID if they are needed.

        No capability announces X-GUID, so another server simply rejects the command.
        """
        if not self.needs_guids():
            return {}
        command = partial(imap_responses.fetch, uids=uids, items=["X-GUID"])
        try:
            fetched = self._run_command(name, command)
        except IMAPClientError:
            return {}
        guids = {uid: each.get(b"X-GUID") or b"" for uid, each in fetched.items()}
        # The parser converts a GUID that consists of digits to a number.
        return {
            uid: each.decode("latin-1") if isinstance(each, bytes) else str(each)
            for uid, each in guids.items()
        }

    def _choose_id_items(self) -> list[str]:
        """Return the FETCH item, if the server has one, that identifies a message across
        folders.
        """
        capabilities = self._run_command(b"", lambda client: client.capabilities())
        if b"OBJECTID" in capabilities:
            return ["EMAILID"]
        return ["X-GM-MSGID"] if b"X-GM-EXT-1" in capabilities else []

    # ---- Message bodies --------------------------------------------------------------------------

    def _read(self, name: bytes, uid: int, sizes: dict[int, int]) -> bytes | None:
        """Return the bytes of a message, or None if it has been expunged.

        The following messages are prefetched, in growing batches as long as all prefetched messages
        get used. `sizes` maps the UIDs that may be prefetched to their sizes. It omits further
        copies of a message, which are seldom read.
        """
        if (name, uid) not in self._bodies:
            self._fetch_next = 1 if self._bodies else min(2 * self._fetch_next, FETCHED_MAX)
            candidates = sizes if uid in sizes else {}
            following = [each for each in candidates if each >= uid][: self._fetch_next]
            cumulative_sizes = accumulate(sizes[each] for each in following)
            uids = [
                each
                for each, end in zip(following, cumulative_sizes, strict=True)
                if end <= FETCHED_MAX_BYTES
            ]
            fetched = self._fetch(name, uids or [uid], ["BODY.PEEK[]"])
            self._bodies = {(name, each): fetched.get(each) for each in uids or [uid]}
        body = self._bodies.pop((name, uid))
        raw = body.get(b"BODY[]") if isinstance(body, dict) else None
        if isinstance(raw, bytes) and raw:
            if _is_placeholder(raw):
                raise CorpusError("Exchange sent an error notice in place of the message")
            return raw
        if self._is_gone(name, uid):
            return None
        raise CorpusError(body if isinstance(body, str) else "the server did not send the message")

    def _is_gone(self, name: bytes, uid: int) -> bool:
        """Return whether a message has been expunged on the server.

        A search is needed, because FETCH may answer with nothing, NIL or NO for such a message (RFC
        2180).
        """
        self._selected = b""
        try:
            return uid not in self._search(name, uid, uid)
        except IMAPClientError:
            return False

    def _fetch(self, name: bytes, uids: Sequence[int], items: list[str]) -> dict[int, Fetched]:
        """Fetch data items for those of the given UIDs that exist.

        If the command fails, the set is bisected so that one bad message does not block the others.
        That message gets an error text in place of its items.
        """
        try:
            fetched = self._run_command(name, partial(imap_responses.fetch, uids=uids, items=items))
        except (IMAPClientError, ValueError) as error:
            reason = f"the server returned an error: {error}"
        except _ConnectionClosedError:
            # Dovecot disconnects if it cannot read a message (imap_fetch_failure). In an outage,
            # the NOOP fails too and ends the import, so that no intact message is skipped.
            with contextlib.suppress(IMAPClientError):
                self._run_command(name, IMAPClient.noop)
            if len(uids) == 1:
                self._aborted_messages += 1
            if self._aborted_messages > ABORTED_MESSAGES_MAX:
                raise
            reason = "the server disconnects when this message is fetched; see the server's log"
        else:
            self._aborted_messages = 0
            return dict(fetched)
        if len(uids) == 1:
            return {uids[0]: reason}
        middle = len(uids) // 2
        first = self._fetch(name, uids[:middle], items)
        return first | self._fetch(name, uids[middle:], items)

    # ---- The connection --------------------------------------------------------------------------

    def _run_command[T](self, name: bytes, command: Callable[[IMAPClient], T]) -> T:
        """Run a command in the named folder. Raises IMAPClientError for a NO or BAD response."""
        backoff, reconnected = ThrottleBackoff(self._host), False
        while True:
            try:
                return self._run_command_once(name, command)
            except (IMAPClientAbortError, OSError) as error:
                self._disconnect()
                if backoff.wait(error):
                    continue
                if reconnected:
                    message = f"the connection to {self._host} was lost twice: {error}"
                    hint = (
                        "when the source IMAP server is reachable, run the import again to resume"
                    )
                    if isinstance(error, TimeoutError):
                        raise UnreachableError(message, hint) from None
                    raise _ConnectionClosedError(message, hint) from None
                reconnected = True
            except (IMAPClientError, ClusterError) as error:
                if not backoff.wait(error):
                    raise

    def _disconnect(self) -> None:
        if self._client:
            with contextlib.suppress(OSError):
                self._client.shutdown()
            self._client = None

    def _run_command_once[T](self, name: bytes, command: Callable[[IMAPClient], T]) -> T:
        if self._client is None:
            self._selected = b""
            try:
                self._connect()
            except ClusterError:
                self._disconnect()
                raise
            assert self._client  # _connect has set it.
            try:
                _enable_uid_mode(self._client)
            except UnreachableError:
                self._disconnect()  # No later command may use the limited view.
                raise
            _enable_condstore(self._client)
        if name and name != self._selected:
            self._selected = b""  # A failed EXAMINE also deselects the folder.
            self._status = imap_responses.examine(self._client, name)
            uid_validity = int(self._status.get(b"UIDVALIDITY", 0))
            if self._uid_validities.setdefault(name, uid_validity) != uid_validity:
                raise IMAPClientError("the folder was recreated during the import")
            self._selected = name
        return command(self._client)

    def _connect(self) -> None:
        address = f"{self._host}:{self._port}"
        context = create_client_context()
        timeout = SocketTimeout(CONNECT_DEADLINE_S, RESPONSE_DEADLINE_S)
        try:
            self._client = client = IMAPClient(
                self._host, self._port, ssl=self._tls, ssl_context=context, timeout=timeout
            )
            if not self._tls and client.has_capability("STARTTLS"):
                client.starttls(context)
            elif not self._tls and self._host not in LOOPBACK:
                raise SettingsError(f"{address} does not offer STARTTLS", "try imaps://")
            client.folder_encode = client.normalise_times = False
            log_in(client, self._host, self._port, self._user, self._secret)
        except ssl.SSLCertVerificationError as error:
            hint = "if you trust its CA, set SSL_CERT_FILE to the CA certificate"
            message = f"the certificate of {address} is not valid: {error.verify_message}"
            raise CertificateError(message, hint) from None
        except LoginError as error:
            # imapclient also raises this error if the connection ends during the login.
            if isinstance(error.__context__, IMAPClientAbortError):
                raise UnreachableError(f"cannot connect to {address}: {error}") from None
            raise SettingsError(f"{address} rejected the login of {self._user}: {error}") from None
        except (OSError, IMAPClientError) as error:
            raise UnreachableError(f"cannot connect to {address}: {error}") from None


def _enable_uid_mode(client: IMAPClient) -> None:
    """Enable UIDONLY (RFC 9586), without which Yahoo counts and lists only the newest messages."""
    capabilities = client.capabilities()
    has_limit = any(each.startswith(b"MESSAGELIMIT=") for each in capabilities)
    if not has_limit or b"UIDONLY" not in capabilities:
        return
    problem = "the IMAP server does not enable UIDONLY, so it may hide messages"
    try:
        is_enabled = bool(client.enable("UIDONLY"))
    except IMAPClientAbortError:
        raise
    except IMAPClientError as error:
        raise UnreachableError(f"{problem}: {error}") from None
    if not is_enabled:
        raise UnreachableError(problem)


def _enable_condstore(client: IMAPClient) -> None:
    """Enable CONDSTORE, without which a server need not report HIGHESTMODSEQ (RFC 7162, 3.1)."""
    try:
        if client.has_capability("CONDSTORE") and client.has_capability("ENABLE"):
            client.enable("CONDSTORE")
    except IMAPClientAbortError:
        raise
    except IMAPClientError:
        return  # The importer then derives the MODSEQ from the time, as it does for files.


def _read_namespaces(client: IMAPClient) -> tuple[tuple[bytes, ...], tuple[bytes, ...]]:
    """Return the namespace prefixes of the user's own folders and of all others (RFC 2342)."""
    if not client.has_capability("NAMESPACE"):
        return (), ()
    own, *others = client.namespace()
    return (
        tuple(prefix for prefix, _ in own or ()),
        tuple(prefix for each in others for prefix, _ in each or () if prefix),
    )


def _list_subscribed(client: IMAPClient) -> set[bytes]:
    try:
        return set(imap_responses.list_mailboxes(client, "LSUB")[0])
    except IMAPClientError as error:
        if isinstance(error, IMAPClientAbortError) or is_temporary(error):
            raise
        return set()  # IMAP4rev2 has no LSUB.


def _to_path(name: bytes, separator: bytes | None, own: tuple[bytes, ...]) -> tuple[str, ...]:
    """Convert an IMAP mailbox name into a decoded path without the personal namespace prefix.

    Courier, Cyrus and other servers put all folders below INBOX, which is not part of their real
    names.
    """
    if name.upper() == b"INBOX":
        return (INBOX,)
    prefix = max((each for each in own if name.startswith(each)), key=len, default=b"")
    rest = name.removeprefix(prefix)
    parts = rest.split(separator) if separator else [rest]
    return tuple(decode_name(_decode_name(part)) for part in parts if part)


def _decode_name(name: bytes) -> str:
    try:
        return name.decode()
    except UnicodeDecodeError:
        return name.decode("latin-1")


def _make_unique(path: tuple[str, ...], taken: set[tuple[str, ...]]) -> tuple[str, ...]:
    """Return the path, with a number appended if another folder has already taken it.

    Folders whose names decode to the same text must stay apart, because their UIDs may collide.
    """
    numbered = ((*path[:-1], f"{path[-1]} ({number})") for number in count(2))
    return next(each for each in chain([path], numbered) if each not in taken)


def _is_placeholder(raw: bytes) -> bool:
    """Return whether Exchange has sent its notice for an item that it cannot convert to MIME."""
    if b"Microsoft Exchange Server" not in raw[: header.HEADER_MAX_BYTES]:
        return False
    fields = header.read_fields(raw)
    if b"received" in fields or not _PLACEHOLDER_AUTHOR.fullmatch(fields.get(b"from", b"")):
        return False
    # Only the name of the protocol is the same in all languages.
    return "IMAP4" in decode_words(fields.get(b"subject", b"").decode("latin-1"))


def _to_keywords(flags: set[str]) -> set[str]:
    """Convert IMAP flags to keywords, dropping Recent and other server-specific system flags."""
    own = {each for each in flags if each.startswith("\\") and each.lower() not in _KEYWORDS}
    keywords = (_KEYWORDS.get(each.lower()) or to_keyword(each) for each in sorted(flags - own))
    return set({each.lower(): each for each in keywords}.values())


def _get_original_id(fetched: dict[bytes, Any]) -> str:
    found_id = fetched.get(b"EMAILID") or fetched.get(b"X-GM-MSGID") or ""
    if isinstance(found_id, tuple):  # EMAILID is in parentheses (RFC 8474).
        found_id = found_id[0]
    return found_id.decode("latin-1") if isinstance(found_id, bytes) else str(found_id)
