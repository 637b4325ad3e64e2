"""Measures everything that a site stores, by kinds that are derived from its keys and names.

No list of kinds exists, so the census also covers data that a later release adds.
"""

from __future__ import annotations

import asyncio
import json
import re
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import datetime
from pathlib import Path

import psutil
from rocksdict import AccessType, Options, Rdict  # noqa: TID251
from tests.system.ageing.aged_site import AgedProcess, AgedSite
from tests.system.ageing.simulated_time import DAY_S

from mailraft.cluster.ops.metrics import fetch_page
from mailraft.internal.v1.cold_pb2 import ColdShardRecord
from mailraft.node.common.interfaces import META_GROUP
from mailraft.node.engine import keys
from mailraft.node.mailstore.cold.commands import RECENT_CLAIMS

DELETION_LOG = "audit.jsonl.deletions-*"
_DOCUMENT_FAMILIES = (keys._DOCUMENT, keys._DOCUMENT_CONTENT)
# A word with a digit, or a hexadecimal number that happens to have none. RocksDB's directory is db.
_ID = re.compile(r"[A-Za-z]*[0-9][0-9A-Za-z]*|(?<!data/)\b[a-f]{2,}\b")
# The other values of labels come from the finite vocabulary of the code. That includes the
# bounds of buckets, and the internal methods, whose names contain the version of their package.
_LABEL_WITH_ID = re.compile(r'(?<!\ble)="[^"]*(?<!\.v)[0-9]')
_CACHE_SIZE = re.compile(r'^mailraft_memory_used_bytes\{kind="(\w+)"\} (\S+)', re.MULTILINE)


@contextmanager
def freeze(process: AgedProcess) -> Iterator[None]:
    """Keep a process from changing its files."""
    running = psutil.Process(process.pid)
    running.suspend()
    try:
        while any(_is_running(process.pid, each.id) for each in running.threads()):
            pass
        yield
    finally:
        running.resume()


def _is_running(pid: int, thread: int) -> bool:
    try:
        status = Path(f"/proc/{pid}/task/{thread}/stat").read_text()
    except FileNotFoundError, ProcessLookupError:
        return False
    return status.rpartition(") ")[2][0] in "RSD"


def read_rows(data_directory: Path) -> list[tuple[str, bytes, bytes]]:
    """Return the column family, the key and the value of each row of a frozen node."""
    path = str(next(data_directory.glob("*/CURRENT")).parent)
    families = {name: Options(raw_mode=True) for name in Rdict.list_cf(path)}
    database = Rdict(path, Options(raw_mode=True), families, AccessType.read_only())
    return [
        (name, key, value)
        for name in families
        for key, value in database.get_column_family(name).items()
    ]


def classify_row(family: str, key: bytes) -> str:
    """Return the kind of a row, with the number that its family has in `keys`."""
    if family == keys.META:
        return f"meta/{key[:4].decode('ascii', 'replace')}"
    if family == keys.LOG and key.startswith(keys.U32.pack(META_GROUP)):
        return "log-of-meta-group"
    if family != keys.STATE:
        return family
    key = key[keys.STATE_PREFIX_BYTES :]
    if key.startswith(keys.SHARD_ROWS):
        return f"shard/0x{key[len(keys.SHARD_ROWS)]:02x}"
    position = keys.ACCOUNT_HEADER_BYTES + len(keys.parse_account(key))
    if key[position] in _DOCUMENT_FAMILIES:
        return f"document/{key[position + 1 :].decode().partition('/')[0]}"
    return f"account/{key[position]}"


def measure_row(family: str, key: bytes, value: bytes) -> int:
    """Return the size of a row, without the recent claims that a shard keeps on purpose.

    That list has a limit, but a site with few elections needs more than five years to reach it.
    """
    if family == keys.STATE and key[keys.STATE_PREFIX_BYTES :] == keys.COLD_SHARD:
        shard = ColdShardRecord.FromString(value)
        del shard.claims[-RECENT_CLAIMS:]
        value = shard.SerializeToString()
    return len(key) + len(value)


def classify_path(path: Path | str) -> str:
    """Return a path without its numbers and IDs."""
    return _ID.sub("#", str(path))


def classify_file(directory: Path, path: Path) -> str:
    """Return the kind of a file. The parity of a manifest is a copy of it, and counts as such."""
    manifest = path.with_name(path.name.replace("parity-", "MANIFEST-"))
    return classify_path(manifest if (directory / manifest).exists() else path)


def iter_files(directory: Path) -> Iterator[tuple[Path, int]]:
    """Yield the relative path and the size of each file. A directory counts as an empty file."""
    for path in directory.rglob("*"):
        try:
            yield path.relative_to(directory), path.stat().st_size if path.is_file() else 0
        except FileNotFoundError:
            continue


def _add(census: Counter[str], unit: str, kind: str, size_bytes: int) -> None:
    census[f"{unit} {kind}"] += 1
    census[f"bytes of {unit} {kind}"] += size_bytes


def _measure_deletion_log_days(site: AgedSite) -> int:
    """Return the age of the oldest record. The size depends on how many shards the node leads."""
    paths = (site.cluster.folder / "n1").glob(f"{DELETION_LOG}/*.jsonl")
    first_lines = filter(None, (each.read_text().partition("\n")[0] for each in paths))
    times = [datetime.fromisoformat(json.loads(each)["time"]) for each in first_lines]
    return round((site.clock.time() - min(times).timestamp()) / DAY_S) if times else 0


def _measure_storage(site: AgedSite) -> Counter[str]:
    census: Counter[str] = Counter()
    for process in site.list_lasting_processes():
        directory = site.store if process is site.backup else site.cluster.folder / process.name
        with freeze(process):
            for path, size_bytes in iter_files(directory):
                kind = classify_file(directory, path)
                _add(census, "files", f"{process.name}/{kind}", size_bytes)
            if process.name == "n1":
                for family, key, value in read_rows(site.cluster.data_folder(1)):
                    _add(census, "rows", classify_row(family, key), measure_row(family, key, value))
    census["days n1/deletion-log"] = _measure_deletion_log_days(site)
    for name, content in list(site.bucket.objects.items()):
        _add(census, "files", f"bucket/{classify_path(name)}", len(content))
    return census


def classify_series(labels: str) -> str:
    """Return the unit of a series, which depends on whether one of its labels names an object."""
    return "named series" if _LABEL_WITH_ID.search(labels) else "series"


async def _measure_process(site: AgedSite, process: AgedProcess) -> Counter[str]:
    census: Counter[str] = Counter()
    for name, size in (await process.measure_heap()).items():
        unit, _, kind = name.rpartition(" ")
        census[f"{unit} {process.name}/{kind}".rstrip("/")] = size
    running = psutil.Process(process.pid)
    census[f"resident bytes {process.name}"] = running.memory_info().rss
    census[f"descriptors {process.name}"] = running.num_fds()
    census[f"threads {process.name}"] = running.num_threads()
    if process is not site.backup:
        page = await fetch_page(site.cluster.metrics_address(process.name))
        assert page, f"{process.name} does not return its metrics"
        for name, labels in re.findall(r"^(\w+)(\{.*\})? ", page, re.MULTILINE):
            census[f"{classify_series(labels)} {process.name}/{name}"] += 1
        for kind, value in _CACHE_SIZE.findall(page):
            census[f"cached bytes {process.name}/{kind}"] = round(float(value))
    return census


async def take_census(site: AgedSite) -> Counter[str]:
    """Return the value of each measure. A name consists of a unit and a kind."""
    await asyncio.to_thread(site.end_commands)
    census = await asyncio.to_thread(_measure_storage, site)
    for process in site.list_lasting_processes():
        census.update(await _measure_process(site, process))
    return census
