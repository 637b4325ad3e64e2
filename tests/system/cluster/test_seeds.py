"""Real nodes that share one settings file form, repair, resize and restore a cluster."""

import json
import os
import shutil
import subprocess
import sys
import time
from contextlib import closing
from http.client import HTTPConnection

import pytest

from cli_runner import run_line
from mailraft.client import Client
from mailraft.cluster.local import ports
from mailraft.cluster.process import settings

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

DEADLINE_S = 90
SEEDS = ("mail-0", "mail-1", "mail-2")
PROCESSES = (*SEEDS, "mail-3", "namesake", "router")


def wait_for(condition, describe=str):
    """Poll until a condition is true."""
    deadline_s = time.monotonic() + DEADLINE_S
    while not condition():
        assert time.monotonic() < deadline_s, describe()
        time.sleep(0.2)


class SeededProcesses:
    """Processes that differ only in what a container would give them: name, ports and volume."""

    def __init__(self, directory):
        self.directory = directory
        self.certs = directory / "certs"
        self.running = {}
        free = iter(ports.choose(2 * len(PROCESSES)))
        self.addresses = {name: f"127.0.0.1:{next(free)}" for name in PROCESSES}
        self.probes = {name: f"127.0.0.1:{next(free)}" for name in PROCESSES}
        for command in ("init", "issue node --role node"):
            assert run_line(f"certs {command} --dir {self.certs}").exit_code == 0
        shared = {"join": [self.addresses[each] for each in SEEDS], "certs_folder": self.certs}
        settings.dump(directory / "router.toml", shared)
        settings.dump(directory / "node.toml", shared | {"shared_node_certificate": True})

    def start(self, name, **changes):
        kind = "router" if name == "router" else "node"
        values = {"listen_address": self.addresses[name], "health_address": self.probes[name]}
        if kind == "node":
            values["node_name"] = name
            values["advertise_address"] = self.addresses[name]
            values["data_dir"] = str(self.directory / name)
        variables = {f"MAILRAFT_{key.upper()}": each for key, each in (values | changes).items()}
        with (self.directory / f"{name}.log").open("a") as log:
            self.running[name] = subprocess.Popen(
                [sys.executable, "-m", "mailraft.cluster.cli", kind, "--config", f"{kind}.toml"],
                cwd=self.directory,
                env=os.environ | variables,
                stderr=log,
            )

    def stop(self, name):
        self.running[name].terminate()
        assert self.running[name].wait(DEADLINE_S) == 0

    def close(self):
        for process in self.running.values():
            process.kill()
            process.wait()

    def probe(self, name, path="/readyz?verbose"):
        assert self.running[name].poll() is None, (self.directory / f"{name}.log").read_text()
        with closing(HTTPConnection(self.probes[name], timeout=DEADLINE_S)) as connection:
            try:
                connection.request("GET", path)
                response = connection.getresponse()
            except ConnectionError:
                return 0, ""
            return response.status, response.read().decode()

    def wait_ready(self, name):
        wait_for(lambda: self.probe(name)[0] == 200, lambda: self.probe(name))

    def expect_waiting(self, name, reason):
        wait_for(lambda: reason in self.probe(name)[1], lambda: self.probe(name))
        assert self.probe(name)[0] == 503
        assert self.probe(name, "/livez")[0] == 200

    def run(self, line, server="router"):
        result = run_line(f"{line} --server {self.addresses[server]} --certs {self.certs} -o json")
        assert result.exit_code == 0, result.output
        return json.loads(result.stdout)

    def describe(self, name):
        return next(each for each in self.run("node list") if each["name"] == name)

    def create_cluster(self):
        for name in (*SEEDS, "router"):
            self.start(name)
        self.expect_waiting("mail-0", "mailraft cluster init")
        created = self.run("cluster init", "mail-1")
        assert created["created"]
        for name in (*SEEDS, "router"):
            self.wait_ready(name)
        return created


def test_the_life_of_a_cluster_with_seeds(tmp_path):
    """The mail survives a lost volume, an old volume, a namesake, scaling and a restore."""
    with closing(SeededProcesses(tmp_path)) as pods:
        created = pods.create_cluster()
        with Client(pods.addresses["router"], certs=pods.certs, deadline_s=DEADLINE_S) as client:
            client.create_account("alice")
            client.deliver(b"Subject: kept\r\n\r\n", to=["alice"])
        replace_volume(pods, created)
        scale_up_twice(pods)
        pods.run("check hash")
        pods.run(f"backup create --store {tmp_path / 'backup'}")
        pods.close()
        for name in SEEDS:
            shutil.rmtree(tmp_path / name)
        assert pods.create_cluster()["cluster_id"] != created["cluster_id"]
        pods.run(f"restore cluster --store {tmp_path / 'backup'}")
        assert "kept" in json.dumps(pods.run("mail list alice"))


def replace_volume(pods, created):
    """Give a seed an empty volume and another zone, and then its former volume again."""
    volume = pods.directory / "mail-0"
    pods.start("namesake", node_name="mail-0")
    pods.expect_waiting("namesake", "another process is serving as mail-0")
    pods.stop("namesake")
    pods.stop("mail-0")
    snapshot = volume.rename(pods.directory / "snapshot")
    pods.start("mail-0", zone="b")
    assert pods.run("cluster init", "mail-0") == created | {"created": False}
    pods.wait_ready("mail-0")
    wait_for(lambda: pods.describe("mail-0")["zone"] == "b")
    pods.stop("mail-0")
    shutil.rmtree(volume)
    snapshot.rename(volume)
    pods.start("mail-0")
    pods.expect_waiting("mail-0", "mailraft node rejoin")
    assert run_line(f"node rejoin {volume}").exit_code == 0
    pods.wait_ready("mail-0")


def scale_up_twice(pods):
    """Start a fourth node, decommission it, and use its retained volume again."""

    def wait_for_replicas():
        pods.wait_ready("mail-3")
        wait_for(lambda: any(each["name"] == "mail-3" for each in pods.run("node list")))
        wait_for(lambda: pods.describe("mail-3")["replicas"])
        wait_for(lambda: all(each["state"] == "succeeded" for each in pods.run("job list")))

    pods.start("mail-3")
    wait_for_replicas()
    assert pods.run("node decommission mail-3")["node"] == 4
    assert pods.running["mail-3"].wait(DEADLINE_S) == 0
    pods.start("mail-3")
    pods.expect_waiting("mail-3", "was removed")
    assert pods.run(f"node add mail-3 {pods.addresses['mail-3']}")["node"] == 5
    wait_for_replicas()
