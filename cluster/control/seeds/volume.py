"""The file in a data directory that identifies the volume, its cluster and its node number."""

from __future__ import annotations

import hashlib
import json
import logging
import secrets
from pathlib import Path

from google.protobuf import json_format

from mailraft.cluster.control.topology import mapfile
from mailraft.cluster.errors import FileError, MapFileError, SettingsError
from mailraft.common import file_status, private_files
from mailraft.node.common.interfaces import MAP_FILE
from mailraft.node.engine.files import sectors
from mailraft.node.engine.files.repair_counts import RepairKind, count_repair
from mailraft.v1 import cluster_pb2

log = logging.getLogger(__name__)

FILE_NAME = "volume.json"
REMOVED_PREFIX = "removed-node-"
_KEPT_IN_PLACE = (FILE_NAME, "lost+found", "audit.jsonl", REMOVED_PREFIX)


class NodeVolume:
    """The identity of a data directory. Its `number` is 0 until it belongs to a cluster.

    `saved_map` is the copy that the node saved when it last served. `map` is the newer of that copy
    and the map with which the node was admitted or removed.
    """

    def __init__(self, directory: Path, name: str) -> None:
        """Read the directory of the node `name` without changing it. Raises ClusterError."""
        self.directory = directory
        self.number = 0
        self.map: cluster_pb2.ClusterMap | None = None
        self._id = secrets.token_hex(16)
        self.is_recorded = file_status.exists(directory / FILE_NAME)
        if self.is_recorded:
            self._read()
        self.saved_map = self._load_saved_map()
        if self.saved_map and (self.map is None or self.saved_map.epoch >= self.map.epoch):
            self.map = self.saved_map
        self._check_owner(name)

    @property
    def has_store(self) -> bool:
        return file_status.exists(self.directory / "db")

    def compute_registration_id(self, address: str) -> str:
        """Return an ID that also differs between two copies of the volume at two addresses."""
        return hashlib.sha256(f"{self._id} {address}".encode()).hexdigest()[:32]

    def record(self, number: int, cluster_map: cluster_pb2.ClusterMap | None) -> None:
        """Store the node's number and its map, atomically and durably."""
        document: dict[str, object] = {"volume_id": self._id, "node": number}
        if cluster_map is not None:
            document["map"] = json.loads(mapfile.format_map(cluster_map))
        private_files.replace(self.directory / FILE_NAME, json.dumps(document).encode())
        self.number = number
        self.map = cluster_map
        self.is_recorded = True

    def retire(self) -> None:
        """Move the files of a removed node into a subdirectory, which leaves an empty volume.

        They are kept, because a node that was removed by force may have the last copy of some mail.
        """
        target = self.directory / f"{REMOVED_PREFIX}{self.number}"
        private_files.make_directory(target)
        for path in list(self.directory.iterdir()):
            if not path.name.startswith(_KEPT_IN_PLACE):
                path.rename(target / path.name)
        private_files.sync_directory(target)
        private_files.sync_directory(self.directory)
        log.warning("moved the files of the removed node %d to %s", self.number, target)
        self._id = secrets.token_hex(16)
        self.saved_map = None
        # The record changes last, so that the move continues after a crash.
        self.record(0, None)

    def _read(self) -> None:
        path = self.directory / FILE_NAME
        if sectors.is_unreadable(path):
            raise FileError(
                f"{path} cannot be read, because its disk fails",
                "if the error persists, delete this file, so that the node registers again",
            )
        try:
            document = json.loads(path.read_bytes())
            self._id = str(document["volume_id"])
            self.number = int(document["node"])
            if self.number:
                self.map = json_format.ParseDict(document["map"], cluster_pb2.ClusterMap())
                mapfile.check(self.map)
        except (ValueError, KeyError, TypeError, json_format.ParseError) as error:
            raise FileError(
                f"{path} is damaged: {error}", "delete this file, so that the node registers again"
            ) from error

    def _load_saved_map(self) -> cluster_pb2.ClusterMap | None:
        path = self.directory / MAP_FILE
        if not file_status.exists(path):
            return None
        try:
            return mapfile.load(path, sealed=True)
        except MapFileError as error:
            log.error("%s is damaged and is ignored (%s)", path, error)  # noqa: TRY400  # not a bug
            count_repair(self.directory, RepairKind.OTHER_FILE)
            return None

    def _check_owner(self, name: str) -> None:
        if self.map is None:
            if self.has_store:
                raise FileError(
                    f"{self.directory} has a store, but no cluster map that identifies it",
                    "start the node once with the settings map_file and node",
                )
            return
        member = find_member(self.map, name)
        if not self.number and member is not None:  # The node used a map file until now.
            self.number = member.id
        owner = find_node(self.map, self.number)
        # After a forced recovery, the map may lack a node that has a number.
        if not self.number or (owner is not None and owner.name != name):
            owner_name = "another node" if owner is None else owner.name
            raise SettingsError(
                f"bad setting data_dir: {self.directory} belongs to {owner_name}, not to {name}",
                "correct node_name, or mount this node's own volume",
            )


def find_node(cluster_map: cluster_pb2.ClusterMap, number: int) -> cluster_pb2.Node | None:
    """Return the node with a number, even if it was removed."""
    return next((each for each in cluster_map.nodes if each.id == number), None)


def find_member(cluster_map: cluster_pb2.ClusterMap, name: str) -> cluster_pb2.Node | None:
    """Return the node with a name, unless it was removed."""
    for node in cluster_map.nodes:
        if node.name == name and node.state != cluster_pb2.NODE_STATE_REMOVED:
            return node
    return None
