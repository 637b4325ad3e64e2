"""Remembers the recent tokens of the backup stores to which this node's cluster has written."""

from __future__ import annotations

import hashlib
import json
import re
import threading
import time
from pathlib import Path

from mailraft.common import private_files
from mailraft.internal.v1 import backup_service_pb2 as pb
from mailraft.node.engine.files import sectors
from mailraft.node.engine.store import DATABASE_DIRECTORY
from mailraft.wire import errors

FILE_NAME = "backup-tokens.json"
# Several tokens are kept, because a backup may fail or be slow to write its token to the store.
STORES_MAX, TOKENS_MAX = 64, 64
_TENTATIVE_SUFFIX = "-tentative"
_TOKEN = re.compile("[0-9a-f]{32}")


class StoreTokens:
    """The tokens in a node's data directory, by the ID of their store."""

    def __init__(self, directory: Path) -> None:
        self._path, self._mutex = directory / FILE_NAME, threading.Lock()
        # RocksDB writes a random ID into this file when it creates a database.
        self._identity_path = directory / DATABASE_DIRECTORY / "IDENTITY"

    def renew(self, request: pb.RenewStoreTokenRequest) -> pb.RenewStoreTokenResponse:
        """Record a new token durably. This method blocks. Raises BadFieldError or OSError."""
        if not (_TOKEN.fullmatch(request.store_id) and _TOKEN.fullmatch(request.new_token)):
            raise errors.BadFieldError("store_id and new_token must have 32 hexadecimal digits")
        with self._mutex:
            stores = self._load()
            tentative_key = f"{request.store_id}{_TENTATIVE_SUFFIX}"
            tokens = stores.pop(request.store_id, [])
            # After the loss of its disk, a node receives tokens that may never reach the store.
            # They are no evidence that the store's token is that of another cluster.
            knows_store = bool(tokens)
            tokens += stores.pop(tentative_key, [])
            knows_token = request.current_token in tokens
            is_confirmed = knows_store or knows_token or not request.current_token
            # The current token must outlast any number of renewals that never reach the store.
            tokens.sort(key=lambda each: each == request.current_token)
            key = request.store_id if is_confirmed else tentative_key
            stores[key] = [*tokens, request.new_token][-TOKENS_MAX:]
            recent = dict(list(stores.items())[-STORES_MAX:])
            private_files.replace(self._path, json.dumps(recent).encode())
        return pb.RenewStoreTokenResponse(
            knows_store=knows_store or knows_token,
            knows_token=knows_token,
            time_ms=time.time_ns() // 1_000_000,
            disk_id=self._read_disk_id(),
        )

    def _read_disk_id(self) -> str:
        try:
            return hashlib.sha256(self._identity_path.read_bytes()).hexdigest()[:32]
        except OSError:
            return ""

    def _load(self) -> dict[str, list[str]]:
        if sectors.is_unreadable(self._path):
            return {}
        try:
            return {name: list(each) for name, each in json.loads(self._path.read_bytes()).items()}
        except FileNotFoundError, ValueError, TypeError, AttributeError:
            return {}  # The other nodes identify the cluster, as they do after the loss of a disk.
