"""Writes the bundles of a setup directory, and records their manifests to detect changes."""

from __future__ import annotations

import dataclasses
import json
import time
from collections.abc import Mapping

from mailraft.cluster.errors import FileError
from mailraft.cluster.setup.directory import SetupDirectory
from mailraft.cluster.setup.host_bundle import HostBundle
from mailraft.cluster.setup.installer.archive import write_bundle
from mailraft.cluster.setup.installer.manifest import Manifest
from mailraft.common import file_status, private_files


class BundleStore:
    """The bundles that earlier runs have written.

    The manifests are kept separately, so that a bundle can be deleted once it is installed.
    """

    def __init__(self, directory: SetupDirectory) -> None:
        self._directory = directory
        self.manifests: dict[str, Manifest] = {}
        if file_status.exists(directory.state):
            try:
                for name, values in json.loads(directory.state.read_bytes())["hosts"].items():
                    self.manifests[name] = Manifest.from_json(json.dumps(values))
            except (ValueError, KeyError, TypeError, AttributeError) as error:
                raise FileError(
                    f"{directory.state} is damaged: {error}",
                    "delete it, so that all bundles are written again",
                ) from error

    def list_changes(self, new: Manifest) -> list[str]:
        """Return what differs from the host's previous bundle, or ["new"] if it had none."""
        old = self.manifests.get(new.host)
        if old is None or old.cluster_id != new.cluster_id:
            return ["new"]
        changes = []
        if old.program_id != new.program_id:
            is_upgrade = old.version != new.version
            changes.append(f"mailraft {old.version} to {new.version}" if is_upgrade else "program")
        changes += sorted({each.path for each in set(old.files) ^ set(new.files)})
        postfix = ("postfix_main", "postfix_master", "postfix_overrides")
        if any(getattr(old, name) != getattr(new, name) for name in postfix):
            changes.append("Postfix settings")
        if not changes and dataclasses.replace(old, serial=new.serial) != new:
            changes.append("manifest")
        return changes

    def is_current(self, manifest: Manifest) -> bool:
        return not self.list_changes(manifest) and file_status.exists(
            self._directory.get_bundle(manifest.host)
        )

    def write(self, bundle: HostBundle, program_members: Mapping[str, bytes]) -> None:
        name = bundle.manifest.host
        serial = self.manifests[name].serial if name in self.manifests else 0
        if self.list_changes(bundle.manifest):
            # The time keeps the number increasing if the directory is restored from a backup.
            serial = max(serial + 1, int(time.time()))
        manifest = dataclasses.replace(bundle.manifest, serial=serial)
        private_files.make_directory(self._directory.bundles)
        write_bundle(
            self._directory.get_bundle(name), manifest, {**bundle.members, **program_members}
        )
        self.manifests[name] = manifest
        self._save()

    def remove(self, host: str) -> None:
        self._directory.get_bundle(host).unlink(missing_ok=True)
        del self.manifests[host]
        self._save()

    def _save(self) -> None:
        hosts = {name: dataclasses.asdict(each) for name, each in self.manifests.items()}
        private_files.replace(
            self._directory.state, json.dumps({"hosts": hosts}, indent=1).encode()
        )
