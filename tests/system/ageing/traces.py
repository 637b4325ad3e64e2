"""Searches every file of a site for what is left of something that was deleted."""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from pathlib import Path

import zstandard
from tests.system.ageing.aged_site import AgedSite
from tests.system.ageing.census import classify_file, classify_row, freeze, iter_files, read_rows

_FRAME_START = re.compile(re.escape(zstandard.FRAME_HEADER))


def _iter_layers(content: bytes) -> Iterator[bytes]:
    """Yield some bytes, and the content of all Zstandard frames in them, however deep."""
    yield content
    for frame in _FRAME_START.finditer(content):
        decompressor = zstandard.ZstdDecompressor().decompressobj()
        with suppress(zstandard.ZstdError):
            yield from _iter_layers(decompressor.decompress(memoryview(content)[frame.start() :]))


def _contains(content: bytes, marker: bytes) -> bool:
    return any(marker in each for each in _iter_layers(content))


def _search_files(directory: Path, marker: bytes) -> Iterator[str]:
    for path, size_bytes in iter_files(directory):
        content = (directory / path).read_bytes() if size_bytes else b""
        if _contains(bytes(path) + content, marker):
            yield classify_file(directory, path)


def find_traces(site: AgedSite, tag: str) -> set[str]:
    """Return the kinds of files and rows that contain a tag. The bucket is encrypted."""
    # RocksDB omits the beginning of a key if the preceding key has the same one.
    marker = tag[3:].encode()
    cluster = site.cluster
    with ExitStack() as stack:
        for process in (*cluster.children(), site.backup):
            stack.enter_context(freeze(process))
        places = set(_search_files(cluster.folder, marker))
        places.update(f"backups/{each}" for each in _search_files(site.store, marker))
        for node in cluster.nodes:
            for family, key, value in read_rows(cluster.data_folder(node)):
                if _contains(key + value, marker):
                    places.add(f"rows/{classify_row(family, key)}")
    return places
