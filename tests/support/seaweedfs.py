"""Runs SeaweedFS on loopback as the S3 server of a test."""

from __future__ import annotations

import asyncio
import json
import os
import shutil
import signal
import subprocess
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from http.client import HTTPConnection
from pathlib import Path

import pytest

from mailraft.cluster.local import ports
from mailraft.cluster.ops import metrics
from mailraft.objects.aws_config import load_aws_config
from mailraft.objects.s3 import BucketUnavailableError, S3Bucket

# .ci/run installs SeaweedFS here.
INSTALLED = Path(__file__).parents[2] / "build/seaweedfs/bin/weed"
ACCESS_KEY, SECRET_KEY, BUCKET = "test-access-key", "test-secret-key", "backups"
START_DEADLINE_S = 120
_COMPONENTS = ("master", "volume", "filer", "s3")


def use_endpoint(monkeypatch: pytest.MonkeyPatch, port: int) -> None:
    """Replace the user's AWS configuration, so that S3 requests go only to a loopback port."""
    for name in [each for each in os.environ if each.startswith("AWS_")]:
        monkeypatch.delenv(name)
    for name, value in {
        "AWS_ENDPOINT_URL": f"http://127.0.0.1:{port}",
        "AWS_ACCESS_KEY_ID": ACCESS_KEY,
        "AWS_SECRET_ACCESS_KEY": SECRET_KEY,
        "AWS_CONFIG_FILE": os.devnull,
        "AWS_SHARED_CREDENTIALS_FILE": os.devnull,
        "AWS_EC2_METADATA_DISABLED": "true",
        "NO_PROXY": "127.0.0.1",
    }.items():
        monkeypatch.setenv(name, value)


class SeaweedFs:
    """One SeaweedFS process, which keeps its data across restarts."""

    def __init__(self, program: str, directory: Path) -> None:
        self._directory = directory
        *self._ports, self._metrics_port = ports.choose(2 * len(_COMPONENTS) + 1)
        self.port = self._ports[_COMPONENTS.index("s3")]
        directory.mkdir()
        credentials = [{"accessKey": ACCESS_KEY, "secretKey": SECRET_KEY}]
        identity = {"name": "test", "credentials": credentials, "actions": ["Admin"]}
        (directory / "s3.json").write_text(json.dumps({"identities": [identity]}))
        # A new master waits 15 seconds before it creates a second volume.
        (directory / "master.toml").write_text("[master.volume_growth]\ncopy_1 = 1\n")
        self._command = [
            *(program, "server", "-dir=.", "-ip=127.0.0.1", "-ip.bind=127.0.0.1"),
            *("-master.telemetry=false", "-master.volumeSizeLimitMB=256"),
            *("-volume.max=100", "-volume.minFreeSpace=0"),
            *("-s3", "-s3.config=s3.json", "-s3.port.iceberg=0"),
            *("-filer.localSocket=filer.sock", "-s3.localSocket=s3.sock"),
            f"-metricsPort={self._metrics_port}",
        ]
        for number, name in enumerate(_COMPONENTS):
            http, grpc = self._ports[number :: len(_COMPONENTS)]
            self._command += [f"-{name}.port={http}", f"-{name}.port.grpc={grpc}"]
        self._process: subprocess.Popen[bytes] | None = None

    def start(self) -> None:
        """Start the server and wait until a write succeeds, which also creates the bucket."""
        log = self._directory / "weed.log"
        with log.open("ab") as file:
            self._process = subprocess.Popen(
                self._command, cwd=self._directory, stdout=file, stderr=subprocess.STDOUT
            )
        deadline_s = time.monotonic() + START_DEADLINE_S
        while self._process.poll() is None and time.monotonic() < deadline_s:
            if ports.accepts(self.port):
                with suppress(BucketUnavailableError):
                    self.open("probe").put("ready", b"ready")
                    return
            time.sleep(0.1)
        raise AssertionError(f"SeaweedFS did not start:\n{log.read_text()[-2000:]}")

    def kill(self) -> None:
        """Kill the server with SIGKILL, and remove the sockets that it leaves behind."""
        if self._process is not None:
            self._process.kill()
            self._process.wait()
        for name, port in zip(_COMPONENTS, self._ports[len(_COMPONENTS) :], strict=True):
            Path(f"/tmp/seaweedfs-{name}-grpc-{port}.sock").unlink(missing_ok=True)

    @contextmanager
    def freeze(self) -> Iterator[None]:
        """Suspend the server during the block, so that requests time out instead of failing."""
        assert self._process is not None
        self._process.send_signal(signal.SIGSTOP)
        try:
            yield
        finally:
            self._process.send_signal(signal.SIGCONT)

    async def count_requests(self) -> Counter[str]:
        """Return the number of S3 requests of each type since the server last started."""
        scrape = metrics.Scrape(samples=metrics.parse(await asyncio.to_thread(self._read_metrics)))
        totals = scrape.sum_by("SeaweedFS_s3_request_total", "type")
        return Counter({name: int(total) for name, total in totals.items()})

    def _read_metrics(self) -> str:
        # metrics.scrape cannot read a response that is sent in chunks.
        with closing(HTTPConnection("127.0.0.1", self._metrics_port, timeout=60)) as connection:
            connection.request("GET", "/metrics")
            return connection.getresponse().read().decode()

    def open(self, prefix: str) -> S3Bucket:
        return S3Bucket(f"s3://{BUCKET}/{prefix}", load_aws_config(os.environ))


def find_weed() -> str | None:
    """Return the path of the SeaweedFS program, or None if it is not installed."""
    return os.environ.get("WEED") or shutil.which("weed") or shutil.which(INSTALLED)


@contextmanager
def run_seaweedfs(directory: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[SeaweedFs]:
    """Run a server and point the AWS environment at it, or skip the test if there is none."""
    program = find_weed()
    if program is None:
        pytest.skip("SeaweedFS is not installed: put weed on PATH, or set WEED")
    server = SeaweedFs(program, directory)
    use_endpoint(monkeypatch, server.port)
    try:
        server.start()
        yield server
    finally:
        server.kill()
