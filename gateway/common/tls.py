"""The TLS certificate that the gateway presents to mail clients."""

from __future__ import annotations

import logging
import ssl
from pathlib import Path

log = logging.getLogger(__name__)


class ServerTls:
    """Provides the TLS context for a PEM certificate chain and key, and reloads renewed files.

    The constructor raises OSError if the files cannot be loaded.
    """

    def __init__(self, certificate: Path, key: Path) -> None:
        self._files = certificate, key
        self._loaded_stats = self._stat_files()
        self._current = self._load()
        # Listeners keep this context. OpenSSL holds one certificate per key type, so loading a
        # renewed certificate into it could leave the old one in use. Each handshake therefore
        # switches to the current context; the callback also runs for clients that send no SNI.
        self.context = self._load()
        self.context.sni_callback = self._use_current

    def reload_if_changed(self) -> None:
        """Reload the certificate and key if their files have changed.

        If they cannot be loaded, the previous certificate remains in use.
        """
        try:
            file_stats = self._stat_files()
            if file_stats != self._loaded_stats:
                self._current, self._loaded_stats = self._load(), file_stats
                log.info("loaded the renewed certificate %s", self._files[0])
        except OSError as error:  # Only one of the two files may have been replaced so far.
            log.warning("cannot load the renewed certificate %s yet: %s", self._files[0], error)

    def _use_current(self, session: ssl.SSLObject, _name: str | None, _: ssl.SSLContext) -> None:
        session.context = self._current

    def _load(self) -> ssl.SSLContext:
        context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
        context.load_cert_chain(*self._files)
        return context

    def _stat_files(self) -> list[tuple[int, int, int]]:
        stats = [file.stat() for file in self._files]
        return [(each.st_ino, each.st_mtime_ns, each.st_ctime_ns) for each in stats]
