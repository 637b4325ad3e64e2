"""Builds the container image, and follows docs/containers.md with its files.

It builds the Containerfile with buildah on Debian 13 with conda-forge's Python, and runs the
commands with `chroot` in separate namespaces. docs/before-production.md says what remains untested.
"""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from importlib import metadata
from pathlib import Path

import pytest
import yaml
from packaging.utils import canonicalize_name

import container_image
from container_image import BuiltImage, ImageProcess, start_process
from debian_hosts import create_network, wait_until
from lock_entries import ROOT

pytestmark = [pytest.mark.slow, pytest.mark.timeout(3600)]

USER = 10001
DATA = "/var/lib/mailraft"
COMPOSE = (ROOT / "deploy/container/compose.yaml").read_text()
README_PROGRAM = re.findall(r"(?s)```python\n(.*?)```", (ROOT / "README.md").read_text())[0]
ADDRESSES = {"cluster": "192.0.2.1", "developer": "192.0.2.2"}
# This program has the role of `--publish 127.0.0.1:7400:7400`.
FORWARD_PORT = f"""
import asyncio, contextlib

async def copy(reader, writer):
    with contextlib.closing(writer), contextlib.suppress(OSError):
        while data := await reader.read(65536):
            writer.write(data)
            await writer.drain()

async def forward(reader, writer):
    remote_reader, remote_writer = await asyncio.open_connection("{ADDRESSES["cluster"]}", 7400)
    await asyncio.gather(copy(reader, remote_writer), copy(remote_reader, writer))

async def main():
    server = await asyncio.start_server(forward, "127.0.0.1", 7400)
    print("forwarding", flush=True)
    await server.serve_forever()

asyncio.run(main())
"""
DELIVER_OVER_LMTP = """
import smtplib
from mailraft.client import Client, Consistency

with Client("router:7400", certs="/certs") as mail, smtplib.LMTP("gateway", 2424, "test") as lmtp:
    mail.create_account("bob@example.org")
    lmtp.sendmail("alice@example.org", ["bob@example.org"], "Subject: hello\\n\\nHello, Bob!\\n")
    # The gateway's write is not part of this client's session.
    inbox = mail.list_messages("bob@example.org", "INBOX", consistency=Consistency.LINEARIZABLE)
    print(len(inbox.messages))
"""


@pytest.fixture(scope="module")
def image(tmp_path_factory: pytest.TempPathFactory) -> Iterator[BuiltImage]:
    """Yield the image, which is built once for all tests."""
    if reason := container_image.find_missing_requirement():
        pytest.skip(reason)
    directory = tmp_path_factory.mktemp("image")
    yield container_image.build_image(directory)
    shutil.rmtree(directory)


def create_volume(image: BuiltImage, path: Path, target: str) -> str:
    """Return the mount of a new volume, which an engine initializes from the image."""
    subprocess.run(["cp", "--archive", f"{image.root}{target}", path], check=True)
    return f"{path}:{target}"


def give_to_user(*paths: Path) -> None:
    """Make the image's user the owner of these directories."""
    subprocess.run(["chown", "--recursive", str(USER), *paths], check=True)


def wait_for_log(process: ImageProcess, text: str) -> None:
    """Wait until a process has printed a text."""
    wait_until(lambda: text in process.read_log(), repr(text))


def wait_for_success(process: ImageProcess, *command: str) -> None:
    """Repeat a command until its exit status is 0."""
    wait_until(lambda: process.try_run(*command).returncode == 0, str(process.log))


def list_public_ports(namespace: str) -> set[str]:
    """Return the TCP ports that listen on another address than loopback."""
    table = subprocess.check_output(["ip", "netns", "exec", namespace, "ss", "-Hltn"], text=True)
    addresses = [line.split()[3] for line in table.splitlines()]
    return {each.rpartition(":")[2] for each in addresses if "127.0.0.1" not in each}


def test_the_image_is_complete_and_unprivileged(image: BuiltImage, tmp_path: Path) -> None:
    """The native core and the optional libraries load, and the compiler was left behind."""
    log = tmp_path / "sleep.log"
    with (
        create_network(ADDRESSES) as network,
        start_process(
            image, ["sleep", "600"], namespace=network["cluster"], mounts=[], log=log
        ) as process,
    ):
        assert process.run("id", "-u") == f"{USER}\n"
        assert "Read-only" in process.try_run("touch", f"{DATA}/file").stderr
        assert "core: native" in process.run("mailraft", "version")
        exporter = "opentelemetry.exporter.otlp.proto.grpc.trace_exporter"
        process.run("python", "-c", f"import bonsai, jwt, obstore, {exporter}")
    assert not (image.root / "usr/bin/g++").is_symlink()


def test_the_bill_of_materials_lists_the_installed_packages(image: BuiltImage) -> None:
    """The image's document names exactly the packages of its environment, except for pip."""
    document = json.loads((image.root / "usr/share/doc/mailraft/image.cdx.json").read_text())
    components = [document["metadata"]["component"], *document["components"]]
    [packages] = image.root.glob("opt/mailraft-*/lib/python*/site-packages")
    distributions = metadata.distributions(path=[str(packages)])
    installed = {canonicalize_name(each.name): each.version for each in distributions}
    del installed["pip"]
    assert {each["name"]: each["version"] for each in components} == installed


def test_the_default_command_serves_the_readme(image: BuiltImage, tmp_path: Path) -> None:
    """The README's program runs inside, and through one port before and after a restart."""
    command = [*image.config["Entrypoint"], *image.config["Cmd"]]
    volume = create_volume(image, tmp_path / "cluster", DATA)
    with create_network(ADDRESSES) as network, ExitStack() as stack:

        def start(name: str, command: list[str], mount: str, ready: str) -> ImageProcess:
            log = tmp_path / f"{name}.log"
            process = stack.enter_context(
                start_process(image, command, namespace=network[name], mounts=[mount], log=log)
            )
            wait_for_log(process, ready)
            return process

        cluster = start("cluster", command, volume, "Press Ctrl-C")
        print(cluster.read_log())
        assert f"{DATA}/.mailraft/client-certs" in cluster.read_log()
        assert list_public_ports(network["cluster"]) == {"7400"}
        assert cluster.run("python", "-c", README_PROGRAM) == "hello\n"
        wait_for_success(cluster, "mailraft", "cluster", "status")

        home = tmp_path / "developer"
        certs = home / ".mailraft/certs"
        shutil.copytree(tmp_path / "cluster/.mailraft/client-certs", certs)
        assert {each.name for each in certs.iterdir()} == {"ca.pem", "client.key", "client.pem"}
        give_to_user(home)
        forwarder = ["python", "-c", FORWARD_PORT]
        developer = start("developer", forwarder, f"{home}:{DATA}", "forwarding")
        assert developer.run("python", "-c", README_PROGRAM) == "hello\n"

        assert cluster.stop() == 0
        start("cluster", command, volume, "Press Ctrl-C")
        counting = README_PROGRAM + "print(len(page.messages))"
        assert developer.run("python", "-c", counting) == "hello\n3\n"


def prepare_compose_directory(directory: Path) -> None:
    """Run the commands at the top of compose.yaml, with the router's certificate for `tls`."""
    commands = re.findall(r"(?m)^#     (?!sudo )(.+)$", COMPOSE)
    commands.append("install -D authority/router.pem tls/fullchain.pem")
    commands.append("install -m 0600 authority/router.key tls/privkey.pem")
    commands.append("install -D -m 0600 -t certs/client authority/ca.pem authority/client.*")
    commands += re.findall(r"(?m)^#     sudo (chown .+)$", COMPOSE)
    path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    script = "\n".join(commands)
    subprocess.run(["sh", "-euc", script], cwd=directory, env={"PATH": path}, check=True)


def resolve_volume(image: BuiltImage, directory: Path, service: str, volume: str) -> str:
    """Return the mount for an entry of a service's `volumes`."""
    if volume.startswith("./"):
        return f"{directory}/{volume}"
    target = volume.rpartition(":")[2]
    return create_volume(image, directory / f"{service}-{Path(target).name}", target)


def test_the_services_of_compose_deliver_mail(image: BuiltImage, tmp_path: Path) -> None:
    """Every service passes its health check with only its own mounts, and stops cleanly."""
    prepare_compose_directory(tmp_path)
    services = yaml.safe_load(COMPOSE)["services"]
    addresses = {name: f"192.0.2.{number}" for number, name in enumerate(services, 1)}
    hosts = [f"{address} {name}\n" for name, address in addresses.items()]
    (tmp_path / "hosts").write_text("".join(["127.0.0.1 localhost\n", *hosts]))
    services["router"]["volumes"].append("./certs/client:/certs:ro")
    with create_network(addresses) as network, ExitStack() as stack:
        processes = {}
        for name, service in services.items():
            volumes = ["./hosts:/etc/hosts:ro", *service["volumes"]]
            processes[name] = stack.enter_context(
                start_process(
                    image,
                    [*image.config["Entrypoint"], *service["command"]],
                    namespace=network[name],
                    mounts=[resolve_volume(image, tmp_path, name, each) for each in volumes],
                    log=tmp_path / f"{name}.log",
                    environment=service["environment"],
                )
            )
        for name, service in services.items():
            wait_for_success(processes[name], *service["healthcheck"]["test"][1:])
        assert processes["router"].run("python", "-c", DELIVER_OVER_LMTP) == "1\n"
        for process in reversed(processes.values()):
            assert process.stop() == 0, process.log.read_text()
