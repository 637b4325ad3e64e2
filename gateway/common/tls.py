"""The TLS certificates that the gateway presents to mail clients."""

from __future__ import annotations

import logging
import ssl
from collections.abc import Sequence
from functools import partial
from pathlib import Path

from cryptography import x509

from mailraft.common.background import BackgroundTask, OnFailure, run_in_thread

log = logging.getLogger(__name__)


class CertificateLoadError(OSError):
    """A certificate or its key cannot be loaded. The text names both files and the cause."""

    def __init__(self, path: Path, key_path: Path, cause: Exception) -> None:
        super().__init__(f"{path} with the key {key_path}: {cause}")
        self.path = path


class ServerCertificate:
    """A PEM certificate chain with its key, as they were when the object was created.

    `names` are the host names of the certificate in lower case, and may begin with `*.`. The
    constructor raises CertificateLoadError.
    """

    def __init__(self, path: Path, key_path: Path) -> None:
        self.path, self.key_path = path, key_path
        self.context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
        try:
            self._loaded_stats = self._stat_files()
            # Without a password, OpenSSL would prompt on the terminal for an encrypted key.
            self.context.load_cert_chain(path, key_path, password="")
            leaf = x509.load_pem_x509_certificate(path.read_bytes())
            self.names = _read_host_names(leaf)
        except (OSError, ValueError) as error:  # OSError includes ssl.SSLError.
            raise CertificateLoadError(path, key_path, error) from error
        self.leaf = leaf
        self.expiry_time_s = leaf.not_valid_after_utc.timestamp()

    def reload_if_changed(self) -> ServerCertificate:
        """Return the renewed certificate, or this one if there is none that can be loaded."""
        try:
            if self._stat_files() == self._loaded_stats:
                return self
            renewed = ServerCertificate(self.path, self.key_path)
        except OSError as error:  # Only one of the two files may have been replaced so far.
            log.warning("cannot load the renewed certificate %s yet: %s", self.path, error)
            return self
        log.info("loaded the renewed certificate %s", self.path)
        return renewed

    def _stat_files(self) -> list[tuple[int, int, int]]:
        stats = [file.stat() for file in (self.path, self.key_path)]
        return [(each.st_ino, each.st_mtime_ns, each.st_ctime_ns) for each in stats]


class ServerTls:
    """Provides a TLS context that selects a certificate by SNI (RFC 6066 section 3).

    `certificate` and `key` are the default, for clients that send no name or an unknown one.
    `others` are further pairs of a certificate and its key. An exact name takes precedence over a
    wildcard, and an earlier certificate over a later one. The constructor raises
    CertificateLoadError.
    """

    def __init__(
        self, certificate: Path, key: Path, others: Sequence[tuple[Path, Path]] = ()
    ) -> None:
        self._install([ServerCertificate(*files) for files in ((certificate, key), *others)])
        # Listeners keep this context. OpenSSL holds one certificate per key type, so loading a
        # renewed certificate into it could leave the old one in use. Each handshake therefore
        # switches to a current context; the callback also runs for clients that send no SNI.
        self.context = ServerCertificate(certificate, key).context
        self.context.sni_callback = self._select_certificate

    def declare_task(self, interval_s: float) -> BackgroundTask:
        """Declare the task that loads renewed certificates."""
        reload = partial(run_in_thread, self.reload_if_changed)
        return BackgroundTask(
            "certificates", reload, interval_s=interval_s, on_failure=OnFailure.RETRY
        )

    def reload_if_changed(self) -> None:
        """Reload the certificates whose files have changed. This may run in another thread.

        If one cannot be loaded, its previous version remains in use.
        """
        current = [each.reload_if_changed() for each in self.certificates]
        if current != self.certificates:
            self._install(current)

    def _install(self, certificates: list[ServerCertificate]) -> None:
        self._by_name = {name: each for each in reversed(certificates) for name in each.names}
        self.certificates = certificates

    def _select_certificate(
        self, session: ssl.SSLObject, server_name: str | None, _: ssl.SSLContext
    ) -> None:
        name = (server_name or "").lower().removesuffix(".")
        # A wildcard stands for exactly one label (RFC 9525 section 6.3).
        match = self._by_name.get(name) or self._by_name.get(f"*.{name.partition('.')[2]}")
        session.context = (match or self.certificates[0]).context


def _read_host_names(leaf: x509.Certificate) -> tuple[str, ...]:
    try:
        extension = leaf.extensions.get_extension_for_class(x509.SubjectAlternativeName)
        names = extension.value.get_values_for_type(x509.DNSName)
    except x509.ExtensionNotFound:
        common_names = leaf.subject.get_attributes_for_oid(x509.NameOID.COMMON_NAME)
        names = [str(each.value) for each in common_names]
    return tuple(name.lower() for name in names)
