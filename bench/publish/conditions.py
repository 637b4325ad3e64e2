"""What a measurement requires, and what must stay the same between its benchmarks."""

from __future__ import annotations

import hashlib
import platform
import shutil
import tempfile
from collections.abc import Collection
from importlib.util import find_spec
from pathlib import Path

from bench import figures
from bench.publish.catalog import PublishedBenchmark

# A commit that changes only these paths does not invalidate earlier results.
NOT_PRODUCT = {".ci", "Makefile", "bench", "deploy", "docs", "examples", "tests", "tools"}


class MeasurementRefusedError(Exception):
    """A measurement cannot start or continue. The message names the remedy."""


def describe_conditions() -> dict[str, str]:
    """Return the conditions that all results must share, or refuse a modified tree."""
    from bench.compare import message_source

    tree = [line.split("\t") for line in figures.run_git("ls-tree", "HEAD").splitlines()]
    if not tree:
        raise MeasurementRefusedError("figures can be measured only in a Git checkout")
    if changes := figures.list_changes():
        raise MeasurementRefusedError(f"the tree is modified; commit these files:\n{changes}")
    product = [each for each in tree if each[1] not in NOT_PRODUCT and not each[1].endswith(".md")]
    return {
        "product code": hashlib.sha256(repr(product).encode()).hexdigest()[:12],
        "machine": f"{platform.node()}, {figures.describe_machine()}",
        "corpus": str(message_source.SHARED_CORPUS.resolve()),
    }


def list_missing(benchmarks: Collection[PublishedBenchmark]) -> list[str]:
    """Return everything that the benchmarks require and this machine lacks."""
    from tests.support.seaweedfs import find_weed

    from bench.compare import (
        dovecot,
        dovecot_plugins,
        etcd,
        message_source,
        nats_jetstream,
        postgres,
    )
    from bench.links import network
    from bench.sieve import PIGEONHOLE

    has_corpus = message_source.SHARED_CORPUS.exists()
    problems = {
        "etcd": etcd.EtcdServer().missing(),
        "postgres": postgres.PostgresServer().missing(),
        "nats": nats_jetstream.NatsServer().missing(),
        "dovecot": dovecot.DovecotServer().missing(),
        "xapian": dovecot_plugins.IndexedDovecot().missing(),
        "links": network.find_missing(),
        "pop3": "" if Path("/usr/lib/dovecot/pop3").exists() else "dovecot-pop3d",
        "pigeonhole": "" if PIGEONHOLE.exists() else "dovecot-sieve",
        "mbsync": "" if shutil.which("mbsync") else "isync",
        "seaweedfs": "" if find_weed() else "SeaweedFS (put weed on PATH, or set WEED)",
        "corpus": "" if has_corpus else "a directory of real mail (set CORPUS)",
    }
    missing = sorted({problems[name] for each in benchmarks for name in each.requires} - {""})
    if not find_spec("matplotlib"):
        missing.append("matplotlib (make -B venv)")
    disk_gib = max((each.disk_gib for each in benchmarks), default=0)
    if shutil.disk_usage(tempfile.gettempdir()).free < disk_gib * 2**30:
        missing.append(f"{disk_gib} GiB of free space in {tempfile.gettempdir()} (or set TMPDIR)")
    return missing
