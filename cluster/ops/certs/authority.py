"""Creates a cluster's private certificate authority (CA) and certificates, with EC P-256 keys.

    CERTS/ca.pem, ca.key       the CA (keep ca.key off the hosts that do not need it)
    CERTS/NAME.pem, NAME.key   one identity; servers authorize by the role in its OU
    CERTS/revoked.json         a copy of the cluster's revocations

Creation is idempotent: a certificate is kept if it exists, matches its key, is not revoked and is
not about to expire.
"""

from __future__ import annotations

import datetime as dt
import enum
import ipaddress
import re
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.asymmetric.types import PrivateKeyTypes
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from mailraft.cluster.errors import CertificateError
from mailraft.cluster.ops.certs import revocation_file
from mailraft.cluster.ops.certs.signatures import check_chain
from mailraft.common import file_status, private_files
from mailraft.common.private_files import check_writable
from mailraft.wire.credentials import Credentials
from mailraft.wire.server import privileges, revocation
from mailraft.wire.server.access import Role, parse_role
from mailraft.wire.server.account_scope import PATTERNS_MAX, AccountScope, normalize_domains
from mailraft.wire.server.permissions import Permission, list_names
from mailraft.wire.server.permissions import parse as parse_permissions
from mailraft.wire.server.privileges import LIMITED_UNIT, Privileges

CA_NAME = "ca"
CA_SUBJECT = "mailraft authority"  # This is the common name.
_NEXT = "ca-next"  # A new CA that is already trusted but has not signed anything yet.
_BACKUP_SUFFIX = ".old"  # The suffix of a certificate while its replacement is being written.
# A name must be valid both as a file name and in the call metadata that a router forwards.
_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._@-]{0,63}")
CA_DAYS = 3_650
CERTIFICATE_DAYS = 397
# Certificates that expire in fewer days than this are reissued.
RENEW_DAYS = 30
# Allows for clock skew between hosts.
BACKDATE = dt.timedelta(hours=1)
# A renewal is dated at most this far ahead, so that it is newer than its predecessor.
_POSTDATE_MAX = dt.timedelta(minutes=5)

# The name and role of each certificate that a cluster needs in addition to those of its nodes.
_STANDARD_CERTIFICATES = {
    "router": Role.ROUTER,
    "client": Role.SERVICE,
    "admin": Role.OPERATOR,
    "auditor": Role.AUDITOR,
    "gateway": Role.GATEWAY,
    "web": Role.WEB,
}
# The commands and the Python client use these by default. They may send if they are created
# together with the CA, so that a renewal never adds that right.
_SENDING_CERTIFICATES = (("client", Role.SERVICE), ("admin", Role.OPERATOR))
# Certificates are valid for these hosts, so that a single-machine cluster needs no configuration.
DEFAULT_HOSTS = ("localhost", "127.0.0.1", "::1", "mailraft")
# A gateway serves its metrics over TLS. Its certificate has this name instead, because with
# any host of a node, a compromised gateway could impersonate that node to clients.
GATEWAY_HOST = "mailraft-gateway"
_FRONTEND_HOSTS = {Role.GATEWAY: (GATEWAY_HOST,), Role.WEB: ("mailraft-web",)}


@dataclass(frozen=True, slots=True)
class CertificateInfo:
    """A summary of one certificate file."""

    name: str
    role: str
    hosts: tuple[str, ...]
    accounts: tuple[str, ...]  # The account patterns that it is restricted to; empty means all.
    not_after: dt.datetime
    sha256: str
    short_lifetime: dt.timedelta | None = None  # This is set if it is below CERTIFICATE_DAYS.
    domains: tuple[str, ...] = ()
    permissions: tuple[str, ...] = ()  # If empty, it has the rights of its role, but cannot send.
    serial: str = ""
    is_revoked: bool = False  # Only `inspect` sets this, from the directory's own record.

    def days_left(self, now: dt.datetime) -> int:
        return (self.not_after - now).days


@dataclass(frozen=True, slots=True)
class Restrictions:
    """The properties that a certificate keeps when it is renewed."""

    hosts: tuple[str, ...] = ()
    accounts: tuple[str, ...] = ()
    domains: tuple[str, ...] = ()
    permissions: tuple[str, ...] = ()

    @property
    def is_limited(self) -> bool:
        """Whether the certificate lacks some accounts or some rights of its role."""
        return bool(self.accounts or self.domains or set(self.permissions) - {Permission.ALL})


@dataclass(frozen=True, slots=True)
class _Identity:
    certificate: x509.Certificate
    key: ec.EllipticCurvePrivateKey


def list_required_names(nodes: Iterable[int]) -> list[tuple[str, Role]]:
    """Return the (name, role) of every certificate that a cluster with these node numbers needs."""
    return [*((f"node-{node}", Role.NODE) for node in nodes), *_STANDARD_CERTIFICATES.items()]


def ensure(
    folder: Path,
    names: Iterable[tuple[str, Role]],
    *,
    hosts: Sequence[str] = (),
    dry_run: bool = False,
) -> list[str]:
    """Create the CA and any missing or unusable certificates, and return the names of those
    created.

    A reissued certificate keeps its hosts, account patterns, domains and permissions.

    Args:
        folder: The certificate directory. It is created with mode 0700 if it is missing.
        names: The (file name, role) of each certificate; see list_required_names().
        hosts: Additional host names and addresses for which the certificates are valid.
        dry_run: Whether to run the checks without writing anything.

    Raises:
        CertificateError: The CA files are damaged or do not match, or a certificate that is
            restricted would get a role that cannot be restricted.
    """
    if not dry_run:
        private_files.make_directory(folder)
    created: list[str] = []
    authority = _read(folder, CA_NAME)
    if authority is None:
        if file_status.exists(folder / f"{CA_NAME}.pem"):
            raise CertificateError(
                f"{folder}/ca.pem exists but ca.key does not, so no certificate can be issued",
                "restore ca.key, or use another directory",
            )
        authority = _make_authority()
        if dry_run:
            check_writable(folder, create=True)
        else:
            _write(folder, CA_NAME, authority)
        created.append(CA_NAME)
    for name, wanted_role in names:
        _check_not_expired(authority, folder)
        # Before the gateway role existed, "gateway" was a natural name for a service certificate.
        keeps_role = wanted_role is Role.GATEWAY and read_role(folder, name) is Role.SERVICE
        role = Role.SERVICE if keeps_role else wanted_role
        if role is Role.WEB:  # An application's certificate of any role may be named "web".
            role = read_role(folder, name) or role
        if _is_usable(folder, name, role, hosts, authority):
            continue
        kept = plan_restrictions(folder, name, role, is_new_authority=CA_NAME in created)
        if kept.is_limited and role is not Role.SERVICE:
            kind = "accounts" if kept.accounts or kept.domains else "permissions"
            raise CertificateError(
                f"{folder}/{name}.pem is restricted to {kind}, but {name} must have the "
                f"role {role}, which cannot be restricted",
                "issue the restricted certificate under another name, and remove this one",
            )
        if dry_run and CA_NAME in created:  # `issue` would not find the CA.
            for host in hosts:
                _parse_alternative_name(host)
        else:
            issue(
                folder,
                name,
                role,
                hosts=[*kept.hosts, *hosts],
                accounts=kept.accounts,
                domains=kept.domains,
                permissions=kept.permissions,
                dry_run=dry_run,
            )
        created.append(name)
    return created


def read_role(folder: Path, name: str) -> Role | None:
    """Return the role of a certificate, or None if it is missing. Raises CertificateError."""
    path = Credentials(folder, name).certificate_path
    return parse_role(_read_info(path).role) if file_status.is_file(path) else None


def plan_restrictions(
    directory: Path, name: str, role: Role, *, is_new_authority: bool
) -> Restrictions:
    """Return the hosts and privileges of an existing certificate, or the defaults for a new one.

    If a replacement of the certificate was interrupted, they are read from its backup file.
    """
    for path in (directory / f"{name}.pem", directory / f"{name}.pem{_BACKUP_SUFFIX}"):
        if file_status.exists(path):
            info = _read_info(path)
            return Restrictions(info.hosts, info.accounts, info.domains, info.permissions)
    if is_new_authority and (name, role) in _SENDING_CERTIFICATES:
        return Restrictions(permissions=(Permission.ALL,))
    return Restrictions()


def issue(
    folder: Path,
    name: str,
    role: Role,
    *,
    hosts: Sequence[str] = (),
    accounts: Sequence[str] = (),
    domains: Sequence[str] = (),
    permissions: Sequence[str] = (),
    lasts: dt.timedelta | None = None,
    into: Path | None = None,
    dry_run: bool = False,
    frontend_hosts: Sequence[str] = (),
) -> Path:
    """Issue a certificate, replacing any with the same name, and return its directory.

    Args:
        folder: The directory of the CA.
        name: The certificate's common name and file name.
        role: The role that determines which methods it may call.
        hosts: Additional host names and addresses for which it is valid.
        accounts: The account patterns that a service is restricted to (see
            mailraft.wire.server.account_scope). Without patterns and domains, it has all accounts.
        domains: The domains whose accounts a service may access, besides those of the patterns.
        permissions: The kinds of work that a service is restricted to. If there are none, the
            certificate has the rights of its role, but cannot send.
        lasts: The validity period from now; CERTIFICATE_DAYS by default.
        into: The directory to write to; `folder` by default.
        dry_run: Whether to run the checks without writing anything.
        frontend_hosts: Additional host names for the roles gateway and web, which ignore `hosts`.
            No node or router may have one of these names.

    Raises:
        CertificateError: The CA is missing, damaged or expired, or the name or a limit is invalid.
    """
    granted = _build_privileges(role, accounts, domains, permissions)
    if not _NAME.fullmatch(name) or name in (CA_NAME, _NEXT):
        raise CertificateError(
            f"{name!r} is not a valid certificate name",
            f"use letters, digits and ._@-; {CA_NAME} and {_NEXT} are reserved",
        )
    authority = _load_authority(folder)
    _check_not_expired(authority, folder)
    lasts = dt.timedelta(days=CERTIFICATE_DAYS) if lasts is None else lasts
    if role in _FRONTEND_HOSTS:
        hosts = (*_FRONTEND_HOSTS[role], *frontend_hosts)
    else:
        hosts = (*DEFAULT_HOSTS, *hosts)
    alternatives = [
        *(_parse_alternative_name(host) for host in dict.fromkeys(hosts)),
        *(x509.UniformResourceIdentifier(uri) for uri in granted.to_uris()),
    ]
    unit = LIMITED_UNIT if granted.needs_limited_unit else role.value
    now = dt.datetime.now(dt.UTC)
    start = _choose_issue_time(folder, name, now)
    # A short lifetime must stay exact, because a rotation reads it from the certificate.
    if lasts >= dt.timedelta(days=CERTIFICATE_DAYS):
        lasts -= start - now
    identity = _make_identity(_build_name(name, unit), role, alternatives, authority, lasts, start)
    if dry_run:
        check_writable(into or folder, create=True)
    else:
        _write(into or folder, name, identity)
    return into or folder


def check_authority(directory: Path) -> None:
    """Raise CertificateError if the CA is missing, damaged or expired."""
    _check_not_expired(_load_authority(directory), directory)


def _check_not_expired(authority: _Identity, directory: Path) -> None:
    expiry = authority.certificate.not_valid_after_utc
    if expiry <= dt.datetime.now(dt.UTC):
        raise CertificateError(
            f"the CA in {directory} expired on {expiry:%Y-%m-%d}, so its certificates cannot work",
            "check the clock of this machine, or create a new CA "
            "(docs/runbooks/certificates-expired.md)",
        )


def list_expiry_warnings(directory: Path, lifetime_days: float = CERTIFICATE_DAYS) -> list[str]:
    """Return a warning if the CA expires before a certificate that is issued now."""
    path = directory / f"{CA_NAME}.pem"
    if not file_status.exists(path):  # A dry run does not create the CA.
        return []
    expiry = _load_certificate(path).not_valid_after_utc
    if expiry >= dt.datetime.now(dt.UTC) + dt.timedelta(days=lifetime_days):
        return []
    warning = (
        f"the CA expires on {expiry:%Y-%m-%d}, and no certificate works after that: replace it "
        "(docs/certificates.md#replace-the-certificate-authority)"
    )
    return [warning]


def _choose_issue_time(directory: Path, name: str, now: dt.datetime) -> dt.datetime:
    """Return the current time, or a slightly later one if the name was issued or revoked just now.

    A revocation tells the certificates of a name apart by their notBefore, which has only seconds.
    """
    recorded = revocation_file.read(directory)
    bounds_ms = [each.issued_before_ms for each in recorded if each.name == name]
    with suppress(OSError, CertificateError):  # A missing or damaged file is simply replaced.
        previous = _load_certificate(directory / f"{name}.pem")
        bounds_ms.append(revocation.identify(previous).not_before_ms + 1000)
    bounds = (dt.datetime.fromtimestamp(each / 1000, dt.UTC) + BACKDATE for each in bounds_ms)
    return max([now, *(each for each in bounds if each <= now + _POSTDATE_MAX)])


def _build_privileges(
    role: Role, accounts: Sequence[str], domains: Sequence[str], permissions: Sequence[str]
) -> Privileges:
    """Validate the limits of a new certificate. Raises CertificateError."""
    if len(accounts) > PATTERNS_MAX:
        raise CertificateError(
            f"more than {PATTERNS_MAX} account patterns", "combine some of them with *"
        )
    try:
        scope = AccountScope(tuple(dict.fromkeys(accounts)), normalize_domains(domains))
        granted = Privileges(scope, parse_permissions(permissions))
        size_bytes = len(" ".join(granted.to_uris()))
    except ValueError as error:
        example = "--accounts 'team-*' --domains example.org --permissions read,send"
        raise CertificateError(str(error), f"for example: {example}") from None
    is_sending_operator = role is Role.OPERATOR and granted.permissions == {Permission.ALL}
    options = {"accounts": accounts, "domains": domains}
    if not is_sending_operator:
        options["permissions"] = permissions
    for option, values in options.items():
        if values and role is not Role.SERVICE:
            raise CertificateError(
                f"a certificate with the role {role} cannot be restricted to {option}",
                f"omit --{option}",
            )
    if (domains or permissions) and size_bytes > privileges.ENCODED_MAX_BYTES:
        raise CertificateError(
            f"the limits take {size_bytes} bytes, but at most {privileges.ENCODED_MAX_BYTES} fit",
            "divide the domains and patterns among several certificates",
        )
    return granted


def rotate(folder: Path, *, dry_run: bool = False) -> list[str]:
    """Reissue every certificate in a directory with a new key, and return their names.

    Roles, hosts, account patterns, domains, permissions and short lifetimes are kept. Raises
    CertificateError if the CA is missing or has expired, or if a file is damaged.
    """
    check_authority(folder)
    if not dry_run:
        _restore_backups(folder)
        private_files.remove_temporary_files(folder)
    created = []
    for info in inspect(folder):
        role = parse_role(info.role)
        if role is None:
            continue
        if not dry_run:
            issue(
                folder,
                info.name,
                role,
                hosts=info.hosts,
                accounts=info.accounts,
                domains=info.domains,
                permissions=info.permissions,
                lasts=info.short_lifetime,
            )
        created.append(info.name)
    return created


class Step(enum.StrEnum):
    """The steps that replace the certificate authority without interrupting connections."""

    TRUST = "trust"  # Create a new CA and trust it alongside the old one.
    SIGN = "sign"  # Reissue all certificates with the new CA; the old one is still trusted.
    FORGET = "forget"  # Stop trusting the old CA.


def roll(folder: Path, step: Step, *, dry_run: bool = False) -> list[str]:
    """Perform one step of replacing the CA, and return the names of the certificates affected.

    Every process must have the files of one step before the next step starts. A step that was
    interrupted, for example by a crash or a full disk, resumes when it is run again. At no point is
    there a certificate that ca.pem does not trust.

    Raises:
        CertificateError: The steps are out of order, or a file is damaged.
    """
    path = folder / f"{CA_NAME}.pem"
    next_authority, trusted = _read(folder, _NEXT), _load_trusted(folder)
    if not dry_run:
        private_files.remove_temporary_files(folder)  # They may contain a retired key.
    is_next_trusted = next_authority is not None and next_authority.certificate in trusted
    if step is Step.SIGN:
        if next_authority is None or not is_next_trusted:
            raise CertificateError(f"no {_NEXT}.pem in {folder}", "start with --authority trust")
        _check_not_expired(next_authority, folder)
        if dry_run:
            _load_authority(folder)
            return [each.name for each in inspect(folder) if parse_role(each.role)]
        return _switch_signing_authority(next_authority, trusted, folder)
    old = _load_authority(folder)
    if step is Step.TRUST:
        if is_next_trusted:
            raise CertificateError(
                f"{folder} already has {_NEXT}.pem", "continue with --authority sign"
            )
        if not dry_run:
            next_authority = next_authority or _make_authority()
            _write(folder, _NEXT, next_authority)
            private_files.replace(
                path,
                _encode_certificate(old.certificate)
                + _encode_certificate(next_authority.certificate),
                0o644,
            )
        return [_NEXT]
    if next_authority is not None:
        raise CertificateError(
            "the new authority has not signed the certificates yet", "run --authority sign first"
        )
    if path.read_bytes() == _encode_certificate(old.certificate):
        raise CertificateError(
            f"{path} trusts only one authority instead of the old and the new one",
            "start with --authority trust",
        )
    others = [
        each.name for each in inspect(folder)[1:] if not _is_signed_by(folder, each.name, old)
    ]
    if others:
        raise CertificateError(
            f"these certificates are still signed by the old authority: {', '.join(others)}",
            "run mailraft certs rotate first",
        )
    if not dry_run:
        private_files.replace(path, _encode_certificate(old.certificate), 0o644)
    return [CA_NAME]


def _switch_signing_authority(
    next_authority: _Identity, trusted: Sequence[x509.Certificate], directory: Path
) -> list[str]:
    """Make the new CA the signing CA and reissue all certificates.

    ca-next.pem is removed last, so its presence shows that this step is unfinished.
    """
    other_authorities = [each for each in trusted if each != next_authority.certificate]
    pems = b"".join(map(_encode_certificate, [next_authority.certificate, *other_authorities]))
    private_files.replace(directory / f"{CA_NAME}.pem", pems, 0o644)
    private_files.replace(directory / f"{CA_NAME}.key", _encode_key(next_authority), 0o600)
    created = rotate(directory)
    (directory / f"{_NEXT}.pem").unlink()
    (directory / f"{_NEXT}.key").unlink()
    return created


def check(folder: Path, name: str) -> None:
    """Raise CertificateError unless the certificate `name`, its key and its chain are intact.

    This check exists because gRPC reports unusable files only as a failure to listen.
    """
    authority_path, certificate_path, key_path = Credentials(folder, name).paths()
    check_chain(authority_path, certificate_path)
    certificate, key = _load_certificate(certificate_path), _load_key(key_path)
    if key.public_key() != certificate.public_key():
        raise CertificateError(
            f"{key_path} does not match {certificate_path}",
            "reissue the certificate, or restore both files",
        )


def inspect(folder: Path) -> list[CertificateInfo]:
    """Describe every certificate in a directory, the CA first. Raises CertificateError."""
    paths = sorted(
        file_status.list_matching(folder, "*.pem"),
        key=lambda path: (path.stem != CA_NAME, path.stem),
    )
    if not paths:
        raise CertificateError(f"no certificates in {folder}", "create them: mailraft certs init")
    revoked = revocation.RevocationList(revocation_file.read(folder))
    return [replace(_read_info(path), is_revoked=_is_revoked(path, revoked)) for path in paths]


def _is_revoked(path: Path, revoked: revocation.RevocationList) -> bool:
    if not revoked.entries:
        return False
    return revoked.is_revoked(revocation.identify(_load_certificate(path)))


def _read_info(path: Path) -> CertificateInfo:
    certificate = _load_certificate(path)
    units = certificate.subject.get_attributes_for_oid(NameOID.ORGANIZATIONAL_UNIT_NAME)
    lifetime = certificate.not_valid_after_utc - certificate.not_valid_before_utc - BACKDATE
    is_short_lived = dt.timedelta() < lifetime < dt.timedelta(days=CERTIFICATE_DAYS) - _POSTDATE_MAX
    unit = str(units[0].value) if units else "authority"
    try:
        granted = privileges.parse(unit, _get_uris(certificate))
    except ValueError as error:
        raise CertificateError(f"{path} has invalid limits: {error}", "issue it again") from None
    return CertificateInfo(
        name=path.stem,
        role=Role.SERVICE.value if unit == LIMITED_UNIT else unit,
        hosts=_get_hosts(certificate),
        accounts=granted.accounts.patterns,
        domains=granted.accounts.domains,
        permissions=tuple(list_names(granted.permissions)),
        not_after=certificate.not_valid_after_utc,
        sha256=certificate.fingerprint(hashes.SHA256()).hex(),
        short_lifetime=lifetime if is_short_lived else None,
        serial=f"{certificate.serial_number:x}",
    )


def _list_alternative_names(
    certificate: x509.Certificate, kind: type[x509.GeneralName]
) -> list[str]:
    try:
        extension = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName)
    except x509.ExtensionNotFound:
        return []
    return [str(each.value) for each in extension.value if isinstance(each, kind)]


def _get_hosts(certificate: x509.Certificate) -> tuple[str, ...]:
    names = _list_alternative_names(certificate, x509.DNSName)
    addresses = _list_alternative_names(certificate, x509.IPAddress)
    return (*names, *addresses)


def _get_uris(certificate: x509.Certificate) -> list[str]:
    return _list_alternative_names(certificate, x509.UniformResourceIdentifier)


def _is_usable(
    directory: Path, name: str, role: Role, hosts: Sequence[str], authority: _Identity
) -> bool:
    """Return whether an existing certificate can be kept.

    It must be intact, signed by this CA, neither revoked nor about to expire, and valid for the
    role and the hosts.
    """
    if _read(directory, name) is None or not _is_signed_by(directory, name, authority):
        return False
    path = directory / f"{name}.pem"
    if _is_revoked(path, revocation.RevocationList(revocation_file.read(directory))):
        return False
    info = _read_info(path)
    is_fresh = info.days_left(dt.datetime.now(dt.UTC)) >= RENEW_DAYS
    hosts = _FRONTEND_HOSTS.get(role, hosts)
    return is_fresh and parse_role(info.role) is role and set(hosts) <= set(info.hosts)


def _is_signed_by(directory: Path, name: str, authority: _Identity) -> bool:
    try:
        certificate = _load_certificate(directory / f"{name}.pem")
        certificate.verify_directly_issued_by(authority.certificate)
    except ValueError, TypeError, InvalidSignature:
        return False
    return True


def _load_trusted(directory: Path) -> list[x509.Certificate]:
    path = directory / f"{CA_NAME}.pem"
    try:
        return x509.load_pem_x509_certificates(path.read_bytes())
    except (OSError, ValueError) as error:
        raise CertificateError(
            f"{path} contains no certificates: {error}", "restore the file"
        ) from error


def _load_authority(directory: Path) -> _Identity:
    next_authority = _read(directory, _NEXT)
    if next_authority is not None and next_authority.certificate == _load_trusted(directory)[0]:
        key = _load_key(directory / f"{CA_NAME}.key")
        if key.public_key() != next_authority.key.public_key():
            raise CertificateError(
                f"the replacement of the authority in {directory} was interrupted",
                "run the step again: mailraft certs rotate --authority sign",
            )
    authority = _read(directory, CA_NAME)
    if authority is None:
        raise CertificateError(f"no ca.pem and ca.key in {directory}", "restore ca.key")
    return authority


def _read(directory: Path, name: str) -> _Identity | None:
    """Load a certificate and its key, or return None if either file is missing.

    Raises CertificateError if a file is invalid or the two do not match.
    """
    certificate_path, key_path = directory / f"{name}.pem", directory / f"{name}.key"
    if not file_status.exists(certificate_path) or not file_status.exists(key_path):
        return None
    certificate = _load_certificate(certificate_path)
    key = _load_key(key_path)
    if not isinstance(key, ec.EllipticCurvePrivateKey):
        raise CertificateError(
            f"{key_path} is not an EC key", "remove it, or use another directory"
        )
    if key.public_key() != certificate.public_key():
        raise CertificateError(
            f"{key_path} does not match {certificate_path}",
            "remove both, or use another directory",
        )
    return _Identity(certificate, key)


def _load_key(path: Path) -> PrivateKeyTypes:
    try:
        return serialization.load_pem_private_key(path.read_bytes(), password=None)
    except (ValueError, TypeError, UnsupportedAlgorithm) as error:
        raise CertificateError(
            f"{path} is not a private key in unencrypted PEM format: {error}",
            "decrypt the file, restore it or remove it",
        ) from error


def _load_certificate(path: Path) -> x509.Certificate:
    try:
        return x509.load_pem_x509_certificate(path.read_bytes())
    except ValueError as error:
        raise CertificateError(f"{path} is not a certificate: {error}", "remove it") from error


def _build_name(common_name: str, unit: str | None) -> x509.Name:
    parts = [x509.NameAttribute(NameOID.ORGANIZATION_NAME, "mailraft")]
    if unit is not None:
        parts.append(x509.NameAttribute(NameOID.ORGANIZATIONAL_UNIT_NAME, unit))
    return x509.Name([*parts, x509.NameAttribute(NameOID.COMMON_NAME, common_name)])


def _start_certificate(
    subject: x509.Name,
    issuer: x509.Name,
    key: ec.EllipticCurvePrivateKey,
    lifetime: dt.timedelta,
    now: dt.datetime,
) -> x509.CertificateBuilder:
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - BACKDATE + min(lifetime, dt.timedelta()))
        .not_valid_after(now + lifetime)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
    )


def _build_key_usage(*, authority: bool) -> x509.KeyUsage:
    return x509.KeyUsage(
        digital_signature=not authority,
        key_cert_sign=authority,
        crl_sign=authority,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        encipher_only=False,
        decipher_only=False,
    )


def _make_authority() -> _Identity:
    key = ec.generate_private_key(ec.SECP256R1())
    name = _build_name(CA_SUBJECT, None)
    certificate = (
        _start_certificate(name, name, key, dt.timedelta(days=CA_DAYS), dt.datetime.now(dt.UTC))
        .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        .add_extension(_build_key_usage(authority=True), critical=True)
        .sign(key, hashes.SHA256())
    )
    return _Identity(certificate, key)


def _make_identity(
    subject: x509.Name,
    role: Role,
    alternatives: Sequence[x509.GeneralName],
    authority: _Identity,
    lifetime: dt.timedelta,
    now: dt.datetime,
) -> _Identity:
    key = ec.generate_private_key(ec.SECP256R1())
    # Nodes and routers are also clients of other nodes.
    uses = [ExtendedKeyUsageOID.CLIENT_AUTH]
    if role.is_server or role in _FRONTEND_HOSTS:
        uses.append(ExtendedKeyUsageOID.SERVER_AUTH)
    issuer = authority.certificate
    certificate = (
        _start_certificate(subject, issuer.subject, key, lifetime, now)
        .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .add_extension(_build_key_usage(authority=False), critical=True)
        .add_extension(x509.ExtendedKeyUsage(uses), critical=False)
        .add_extension(x509.SubjectAlternativeName(alternatives), critical=False)
        .add_extension(
            x509.AuthorityKeyIdentifier.from_issuer_public_key(authority.key.public_key()),
            critical=False,
        )
        .sign(authority.key, hashes.SHA256())
    )
    return _Identity(certificate, key)


def _parse_alternative_name(host: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ipaddress.ip_address(host))
    except ValueError:
        return x509.DNSName(host)


def _write(directory: Path, name: str, identity: _Identity) -> None:
    """Write a certificate and its key.

    The key is written first, so that a certificate never exists without its key.
    """
    path, backup = directory / f"{name}.pem", directory / f"{name}.pem{_BACKUP_SUFFIX}"
    if file_status.exists(path):
        path.replace(backup)
    private_files.replace(directory / f"{name}.key", _encode_key(identity), 0o600)
    private_files.replace(path, _encode_certificate(identity.certificate), 0o644)
    backup.unlink(missing_ok=True)


def _restore_backups(directory: Path) -> None:
    """Restore the backup files of certificates whose replacement was interrupted."""
    for backup in file_status.list_matching(directory, f"*.pem{_BACKUP_SUFFIX}"):
        path = backup.with_suffix("")
        if file_status.exists(path):
            backup.unlink()
        else:
            backup.replace(path)


def _encode_certificate(certificate: x509.Certificate) -> bytes:
    return certificate.public_bytes(serialization.Encoding.PEM)


def _encode_key(identity: _Identity) -> bytes:
    return identity.key.private_bytes(
        serialization.Encoding.PEM,
        serialization.PrivateFormat.PKCS8,
        serialization.NoEncryption(),
    )


names_of = list_required_names  # This name was released, so it remains as an alias.
