"""Runs a minimal Ceph on loopback as the S3 server of a test: a monitor, an OSD and radosgw."""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import time
import uuid
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from mailraft.cluster.local import ports
from mailraft.objects.aws_config import load_aws_config
from mailraft.objects.s3 import S3Bucket
from seaweedfs import ACCESS_KEY, BUCKET, SECRET_KEY, START_DEADLINE_S

PROGRAMS = ("monmaptool", "ceph", "ceph-mon", "ceph-osd", "radosgw", "radosgw-admin")
# With mon_host, Ceph makes no DNS query. Telemetry belongs to the manager, which is not started.
_CONFIG = """\
[global]
fsid = {fsid}
mon_host = v2:127.0.0.1:{monitor_port}
ms_bind_msgr1 = false
public_addr = 127.0.0.1
cluster_addr = 127.0.0.1
auth_cluster_required = none
auth_service_required = none
auth_client_required = none
ms_mon_client_mode = crc
run_dir = {directory}
crash_dir = {directory}
admin_socket = ""
log_file = {directory}/$name.log
mon_cluster_log_file = {directory}/cluster.log
mon_data = {directory}/mon
mon_data_avail_crit = 0
paxos_propose_interval = 0.02
osd_data = {directory}/osd
osd_objectstore = memstore
memstore_device_bytes = 4294967296
osd_crush_chooseleaf_type = 0
osd_pool_default_size = 1
osd_pool_default_pg_num = 1
osd_pool_default_pgp_num = 1
osd_pool_default_pg_autoscale_mode = off
rgw_data = {directory}
rgw_enable_apis = s3
rgw_frontends = beast endpoint=127.0.0.1:{port}
rgw_thread_pool_size = 16
"""


class Ceph:
    """A Ceph cluster with the interface of SeaweedFs. `kill` and `freeze` affect only radosgw."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._monitor_port, self.port = ports.choose(2)
        self._daemons: dict[str, subprocess.Popen[bytes]] = {}

    def start(self) -> None:
        """Start radosgw. The first call also creates the cluster and the user."""
        is_new = not self._daemons
        if is_new:
            self._create_cluster()
        gateway = self._daemons["radosgw"] = self._spawn("radosgw", "-f")
        deadline_s = time.monotonic() + START_DEADLINE_S
        while not ports.accepts(self.port):
            assert gateway.poll() is None, self._read_output()
            assert time.monotonic() < deadline_s, self._read_output()
            time.sleep(0.1)
        if is_new:
            keys = f"--access-key={ACCESS_KEY}", f"--secret={SECRET_KEY}"
            self._run("radosgw-admin", "user", "create", "--uid=test", "--display-name=test", *keys)

    def kill(self) -> None:
        self._daemons["radosgw"].kill()
        self._daemons["radosgw"].wait()

    def close(self) -> None:
        for daemon in self._daemons.values():
            daemon.kill()
            daemon.wait()

    @contextmanager
    def freeze(self) -> Iterator[None]:
        """Suspend radosgw during the block, so that requests time out instead of failing."""
        self._daemons["radosgw"].send_signal(signal.SIGSTOP)
        try:
            yield
        finally:
            self._daemons["radosgw"].send_signal(signal.SIGCONT)

    def open(self, prefix: str) -> S3Bucket:
        return S3Bucket(f"s3://{BUCKET}/{prefix}", load_aws_config(os.environ))

    def _create_cluster(self) -> None:
        directory, fsid, osd_id = self._directory, str(uuid.uuid4()), str(uuid.uuid4())
        (directory / "osd").mkdir(parents=True)
        (directory / "ceph.conf").write_text(
            _CONFIG.format(
                fsid=fsid, directory=directory, monitor_port=self._monitor_port, port=self.port
            )
        )
        address = f"[v2:127.0.0.1:{self._monitor_port}]"
        self._run("monmaptool", "--create", "--fsid", fsid, "--addv", "a", address, "monmap")
        self._run("ceph-mon", "--mkfs", "-i", "a", "--monmap", "monmap")
        self._daemons["mon"] = self._spawn("ceph-mon", "-f", "-i", "a")
        self._run("ceph", "osd", "new", osd_id)
        self._run("ceph-osd", "--mkfs", "-i", "0", "--osd-uuid", osd_id)
        self._daemons["osd"] = self._spawn("ceph-osd", "-f", "-i", "0")

    def _spawn(self, *command: str) -> subprocess.Popen[bytes]:
        with (self._directory / "output").open("ab") as output:
            return subprocess.Popen(
                [*command, "-c", str(self._directory / "ceph.conf")],
                cwd=self._directory,
                stdout=output,
                stderr=subprocess.STDOUT,
            )

    def _run(self, *command: str) -> None:
        process = self._daemons[command[0] + " (setup)"] = self._spawn(*command)
        assert process.wait(START_DEADLINE_S) == 0, self._read_output()

    def _read_output(self) -> str:
        return (self._directory / "output").read_text()[-2000:]


def is_installed() -> bool:
    """Return whether all programs of the cluster are on PATH."""
    return all(map(shutil.which, PROGRAMS))
