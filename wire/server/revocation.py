"""The certificates that a server refuses although its certificate authority has signed them.

The list is part of the cluster map. gRPC for Python supports neither certificate revocation lists
nor a callback in the TLS handshake, so a server checks each call, and interrupts open streams when
the list changes.

A certificate is identified by its serial number, as in RFC 5280. A fingerprint would not do: it
covers the signature, and anyone can turn an ECDSA signature into a different one that is valid too.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Sequence
from types import TracebackType
from typing import TYPE_CHECKING, NamedTuple, Self

from mailraft.v1.cluster_pb2 import Revocation
from mailraft.wire import errors

if TYPE_CHECKING:
    from cryptography import x509

# A revocation is kept this long after its certificates have expired. That exceeds the error that a
# clock can have while the meta group still accepts an operator's request ID.
EXPIRY_GRACE_MS = 30 * 86_400_000


class CertificateId(NamedTuple):
    """The properties of a certificate that decide whether a revocation applies to it.

    A router before release 0.8.0 forwards only the name of its caller, so `serial` is empty then.
    """

    name: str
    serial: str = ""  # This is lowercase hexadecimal, without leading zeros.
    not_before_ms: int = 0
    authority_key_id: str = ""  # This is empty if the certificate lacks that extension.
    not_after_ms: int = 0  # A router does not forward this.


def identify(certificate: x509.Certificate) -> CertificateId:
    """Return the identity of a parsed certificate."""
    from cryptography import x509  # noqa: PLC0415  # Clients need not have this package.

    names = certificate.subject.get_attributes_for_oid(x509.NameOID.COMMON_NAME)
    try:
        extension = certificate.extensions.get_extension_for_class(x509.AuthorityKeyIdentifier)
        key_id = extension.value.key_identifier or b""
    except x509.ExtensionNotFound, x509.DuplicateExtension, ValueError:
        key_id = b""
    return CertificateId(
        name=str(names[0].value) if names else "",
        serial=f"{certificate.serial_number:x}",
        not_before_ms=int(certificate.not_valid_before_utc.timestamp()) * 1000,
        authority_key_id=key_id.hex(),
        not_after_ms=int(certificate.not_valid_after_utc.timestamp()) * 1000,
    )


def parse_certificate(encoded: bytes) -> CertificateId:
    """Return the identity of a certificate in PEM or DER. Raises CredentialsInvalidError."""
    from cryptography import x509  # noqa: PLC0415  # Clients need not have this package.

    is_pem = not encoded.startswith(b"\x30")  # DER begins with the tag of a SEQUENCE.
    load = x509.load_pem_x509_certificate if is_pem else x509.load_der_x509_certificate
    try:
        return identify(load(encoded))
    except (ValueError, x509.InvalidVersion) as error:
        raise errors.CredentialsInvalidError(f"the certificate is malformed: {error}") from None


def applies_to(revocation: Revocation, certificate: CertificateId) -> bool:
    """Return whether a revocation makes servers refuse a certificate."""
    if not certificate.serial:  # It cannot be told from a renewal, and refusing is the safe side.
        return revocation.name == certificate.name
    if revocation.serial == certificate.serial:
        return True
    if revocation.name != certificate.name:
        return False
    if certificate.not_before_ms >= revocation.issued_before_ms:
        return False
    # A restore brings revocations to a cluster whose own authority uses the same names.
    if revocation.authority_key_ids and certificate.authority_key_id:
        return certificate.authority_key_id in revocation.authority_key_ids
    return True


def get_key(revocation: Revocation) -> tuple[str, str, int]:
    """Return the values that distinguish a revocation from the others in a list."""
    return revocation.serial, revocation.name, revocation.issued_before_ms


def list_missing(wanted: Iterable[Revocation], present: Iterable[Revocation]) -> list[Revocation]:
    """Return the wanted revocations that are not among the present ones, each only once."""
    known = set(map(get_key, present))
    missing = []
    for each in wanted:
        if get_key(each) not in known:
            known.add(get_key(each))
            missing.append(each)
    return missing


def is_obsolete(revocation: Revocation, now_ms: int) -> bool:
    """Return whether the certificates of a revocation have expired so long ago that it can go."""
    return 0 < revocation.expire_time_ms < now_ms - EXPIRY_GRACE_MS


def describe_refusal(certificate: CertificateId) -> str:
    """Return the message for the holder of a revoked certificate."""
    if not certificate.serial:
        return (
            f"a certificate named {certificate.name} has been revoked, and the router is too old "
            "to tell it from a renewal"
        )
    return f"the certificate {certificate.name} with serial {certificate.serial} has been revoked"


class RevocationList:
    """The revocations that one process enforces. It is not thread-safe."""

    def __init__(self, entries: Iterable[Revocation] = ()) -> None:
        self.entries: Sequence[Revocation] = ()
        self._serials: frozenset[str] = frozenset()
        self._by_name: dict[str, list[Revocation]] = {}
        self.guards: set[RevocationGuard] = set()
        self.changed = asyncio.Event()  # Each change sets this event and replaces it.
        self.update(entries)

    def update(self, entries: Iterable[Revocation]) -> None:
        """Replace the list, and interrupt the guarded work of certificates that are now revoked."""
        entries = tuple(entries)
        if entries == self.entries:
            return
        self.entries = entries
        self._serials = frozenset(each.serial for each in entries if each.serial)
        self._by_name = {}
        for each in entries:
            self._by_name.setdefault(each.name, []).append(each)
        for guard in self.guards:
            guard.interrupt_if_revoked()
        self.changed.set()
        self.changed = asyncio.Event()

    def is_revoked(self, certificate: CertificateId) -> bool:
        if certificate.serial in self._serials:
            return True
        named = self._by_name.get(certificate.name)
        return named is not None and any(applies_to(each, certificate) for each in named)

    def check(self, *certificates: CertificateId | None) -> None:
        """Raise CertificateRevokedError if a certificate is revoked. None stands for plaintext."""
        if not self.entries:
            return
        for each in certificates:
            if each is not None and self.is_revoked(each):
                metadata = {"name": each.name, "serial": each.serial}
                raise errors.CertificateRevokedError(describe_refusal(each), metadata=metadata)


class RevocationGuard:
    """A reusable context manager that ends its block when one of some certificates is revoked.

    Like asyncio.timeout, it cancels the task and converts the cancellation, here to
    CertificateRevokedError. The block must therefore not contain a `yield`.
    """

    def __init__(self, revoked: RevocationList, *certificates: CertificateId | None) -> None:
        self._revoked = revoked
        self._certificates = certificates
        self._task: asyncio.Task[object] | None = None
        self._error: errors.CertificateRevokedError | None = None

    def __enter__(self) -> Self:
        self._revoked.check(*self._certificates)
        self._task = asyncio.current_task()
        self._revoked.guards.add(self)
        return self

    def __exit__(
        self,
        _kind: type[BaseException] | None,
        _error: BaseException | None,
        _traceback: TracebackType | None,
    ) -> None:
        self._revoked.guards.discard(self)
        task = self._task
        self._task = None
        # A cancellation that has another cause too, such as a shutdown, must go on.
        if self._error is not None and task is not None and not task.uncancel():
            raise self._error from None

    def interrupt_if_revoked(self) -> None:
        if self._error is not None or self._task is None:
            return
        try:
            self._revoked.check(*self._certificates)
        except errors.CertificateRevokedError as error:
            self._error = error
            self._task.cancel()
