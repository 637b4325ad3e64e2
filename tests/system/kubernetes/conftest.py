"""Builds the images that the workers import, so that no registry is needed."""

import os
import shutil
import subprocess
from collections.abc import Iterator
from importlib import metadata
from pathlib import Path

import pytest
from tests.compat.upgrade.release import install_release
from tests.system.kubernetes.programs import CLUSTER_SCRIPT, IMAGE, build_search_path, find_program

from container_image import ImageStore, find_missing_requirement, open_image_store

PAUSE_IMAGE = "localhost/pause:1"
PROGRAMS = ("catatonit", "containerd", "coredns", "etcd", "host-local", "kubelet", "nft", "runc")


@pytest.fixture(scope="session")
def images(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """A directory with the images of this checkout, of the last release and of a pod's sandbox.

    KUBERNETES_IMAGES names a directory that keeps them, for repeated runs with the same product.
    """
    for each in PROGRAMS:
        find_program(each)
    if reason := find_missing_requirement():
        pytest.skip(reason)
    kept = os.environ.get("KUBERNETES_IMAGES")
    directory = Path(kept or tmp_path_factory.mktemp("images")).absolute()
    directory.mkdir(exist_ok=True)
    if not (directory / "imported").exists():
        with open_image_store(tmp_path_factory.mktemp("image-store")) as store:
            _write_archives(store, directory)
        environment = os.environ | {"PATH": build_search_path()}
        subprocess.run([CLUSTER_SCRIPT, directory, "import"], env=environment, check=True)
    yield directory
    if not kept:
        shutil.rmtree(directory)


def _write_archives(store: ImageStore, directory: Path) -> None:
    release = install_release()
    tags = {
        "released": f"{IMAGE}:{release.version}",
        "current": f"{IMAGE}:{metadata.version('mailraft')}",
        "pause": PAUSE_IMAGE,
    }
    store.build(tags["released"], release.directory)
    store.build(tags["current"])
    pause = store.run("from", "scratch")
    store.run("copy", pause, Path(find_program("catatonit")).resolve(), "/pause")
    store.run("config", '--entrypoint=["/pause", "-P"]', "--user=65535:65535", pause)
    store.run("commit", "--rm", pause, PAUSE_IMAGE)
    for name, tag in tags.items():
        archive = directory / f"{name}.tar"
        archive.unlink(missing_ok=True)
        store.run("push", tag, f"docker-archive:{archive}:{tag}")
