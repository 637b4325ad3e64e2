"""Provides the volumes of pods as directories."""

import base64
import os
import re
import uuid
from pathlib import Path

from tests.system.kubernetes.control_plane import CORE, NAMESPACE, ControlPlane


class MissingObjectError(Exception):
    """A pod refers to a Secret or a ConfigMap that does not exist yet."""


def read_field(pod: dict, path: str) -> str:
    """Return a field of the downward API, such as `metadata.annotations['name']`."""
    section, field, key = re.fullmatch(r"(\w+)\.(\w+)(?:\['(.+)'\])?", path).groups()
    value = pod[section][field]
    return value[key] if key else value


def read_secret(plane: ControlPlane, name: str) -> dict[str, bytes]:
    """Return the files of a Secret. Raises MissingObjectError."""
    data = _read_data(plane, "secrets", name)
    return {file: base64.b64decode(content) for file, content in data.items()}


def _read_data(plane: ControlPlane, resource: str, name: str) -> dict[str, str]:
    if name not in plane.objects[resource]:
        raise MissingObjectError(name)
    return plane.objects[resource][name]["data"]


def publish(directory: Path, files: dict[str, bytes], mode: int = 0o400, group: int = 0) -> None:
    """Replace all files of a directory at once if they have changed, as the kubelet does."""
    current = directory / "..data"
    if current.exists() and files == {each.name: each.read_bytes() for each in current.iterdir()}:
        return
    version = directory / f"..{uuid.uuid4()}"
    version.mkdir(parents=True)
    for name, content in files.items():
        (version / name).write_bytes(content)
        (version / name).chmod(mode)
        os.chown(version / name, 0, group)
    link = directory / "..data_tmp"
    link.symlink_to(version.name)
    link.replace(current)
    for name in files:
        if not (directory / name).is_symlink():
            (directory / name).symlink_to(f"..data/{name}")


async def provision(plane: ControlPlane, claim: dict) -> None:
    """Create a PersistentVolume, which the controller then binds to the claim."""
    uid = claim["metadata"]["uid"]
    spec = {
        "accessModes": claim["spec"]["accessModes"],
        "capacity": claim["spec"]["resources"]["requests"],
        "claimRef": {"namespace": NAMESPACE, "name": claim["metadata"]["name"], "uid": uid},
        "csi": {"driver": "directories.test", "volumeHandle": uid},
    }
    volume = {"metadata": {"name": uid}, "spec": spec}
    await plane.request("POST", "/api/v1/persistentvolumes", volume)


class PodVolumes:
    """The directories of one pod's volumes."""

    def __init__(self, plane: ControlPlane, pod: dict, directory: Path, storage: Path) -> None:
        self.paths: dict[str, Path] = {}
        self._plane = plane
        self._pod = pod
        self._directory = directory
        self._storage = storage
        self._group = pod["spec"]["securityContext"].get("fsGroup", 0)

    async def synchronize(self) -> None:
        """Create the volumes, and update those of Secrets. Raises MissingObjectError."""
        for volume in self._pod["spec"]["volumes"]:
            if volume["name"] not in self.paths or "secret" in volume:
                self.paths[volume["name"]] = await self._prepare(volume)

    async def _prepare(self, volume: dict) -> Path:
        [kind] = volume.keys() - {"name"}
        path = self._directory / volume["name"]
        if kind == "persistentVolumeClaim":
            claim = self._plane.objects["persistentvolumeclaims"][volume[kind]["claimName"]]
            path = self._storage / claim["metadata"]["uid"]
        if kind in ("persistentVolumeClaim", "emptyDir"):
            path.mkdir(parents=True, exist_ok=True)
            os.chown(path, 0, self._group)
            path.chmod(0o2775)
        else:
            publish(path, await self._read(volume), volume[kind]["defaultMode"], self._group)
        return path

    async def _read(self, source: dict) -> dict[str, bytes]:
        match source:
            case {"secret": {"secretName": name, "optional": is_optional}}:
                if is_optional and name not in self._plane.objects["secrets"]:
                    return {}
                return read_secret(self._plane, name)
            case {"configMap": {"name": name, "items": items}}:
                data = _read_data(self._plane, "configmaps", name)
                return {each["path"]: data[each["key"]].encode() for each in items}
            case {"downwardAPI": {"items": items}}:
                return {
                    each["path"]: read_field(self._pod, each["fieldRef"]["fieldPath"]).encode()
                    for each in items
                }
            case {"serviceAccountToken": {"path": file}}:
                path = f"{CORE}/serviceaccounts/{self._pod['spec']['serviceAccountName']}/token"
                issued = await self._plane.request("POST", path, {"spec": {}})
                return {file: issued["status"]["token"].encode()}
            case {"projected": {"sources": sources}}:
                files = {}
                for each in sources:
                    files |= await self._read(each)
                return files
        raise AssertionError(f"the driver does not support the volume {source}")
