"""Tests that the systemd units and container files in deploy/ are valid and match the code."""

import asyncio
import configparser
import os
import re
import shlex
import shutil
import subprocess
import sys
from importlib import metadata
from pathlib import Path

import pytest
import yaml

import gen_docs
import lock_entries
from mailraft.cluster.errors import ExitCode, SettingsError
from mailraft.cluster.local.cluster import LocalCluster, LocalOptions
from mailraft.cluster.process import probes
from mailraft.cluster.process.compose import STOP_MARGIN_S
from mailraft.cluster.process.settings import (
    GatewaySettings,
    NodeSettings,
    RouterSettings,
    WebSettings,
    load,
)
from mailraft.wire.credentials import Insecure
from tidy import PACKAGES, ROOT

COMPOSE = (ROOT / "deploy/container/compose.yaml").read_text("utf-8")
SERVICES = yaml.safe_load(COMPOSE)["services"]
SYSTEMD = ROOT / "deploy/systemd"
NODE, ROUTER = SYSTEMD / "mailraft-node@.service", SYSTEMD / "mailraft-router.service"
GATEWAY = SYSTEMD / "mailraft-gateway.service"
WEB = SYSTEMD / "mailraft-web.service"
UNITS = pytest.mark.parametrize(
    "unit", [NODE, ROUTER, GATEWAY, WEB], ids=["node", "router", "gateway", "web"]
)
# In tenths of the `systemd-analyze security` score, where 0 is best and 100 is worst.
EXPOSURE_MAX = 20
needs_systemd_analyze = pytest.mark.skipif(
    shutil.which("systemd-analyze") is None, reason="systemd-analyze is not installed here"
)


def _read_service_section(unit: Path) -> configparser.SectionProxy:
    parser = configparser.ConfigParser(strict=False, interpolation=None)
    parser.optionxform = str  # type: ignore[assignment,method-assign]  # keeps capitals
    parser.read_string(unit.read_text("utf-8"))
    return parser["Service"]


def _copy_unit(unit: Path, directory: Path, text: str = "") -> Path:
    """Copy a unit as an instance whose ExecStart program exists, as systemd-analyze requires."""
    copy = directory / unit.name.replace("@", "@3")
    program = _read_service_section(unit)["ExecStart"].split()[0]
    copy.write_text((text or unit.read_text("utf-8")).replace(program, shutil.which("true") or ""))
    return copy


def _analyze(*arguments: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        ["systemd-analyze", *arguments], capture_output=True, text=True, timeout=50, check=False
    )


@needs_systemd_analyze
@UNITS
def test_systemd_accepts_the_unit(unit: Path, tmp_path: Path) -> None:
    """systemd-analyze reports no warning, since systemd would silently ignore an unknown key."""
    copy = _copy_unit(unit, tmp_path)
    result = _analyze("verify", str(copy))
    warnings = [line for line in result.stderr.splitlines() if unit.stem.split("@")[0] in line]
    assert (result.returncode, warnings) == (0, []), result.stderr


@needs_systemd_analyze
def test_systemd_analyze_rejects_a_misspelled_key(tmp_path: Path) -> None:
    """systemd-analyze reports a misspelled key, which shows that its silence is meaningful."""
    bad = NODE.read_text("utf-8").replace("LimitNOFILE", "LimitNOFILES")
    result = _analyze("verify", str(_copy_unit(NODE, tmp_path, bad)))
    assert "LimitNOFILES" in result.stderr


@needs_systemd_analyze
@UNITS
def test_the_unit_is_hardened(unit: Path, tmp_path: Path) -> None:
    """Each unit's exposure score stays within the range that systemd rates as OK."""
    copy = _copy_unit(unit, tmp_path)
    result = _analyze("security", "--offline=yes", f"--threshold={EXPOSURE_MAX}", str(copy))
    if "unrecognized option" in result.stderr:
        pytest.skip("this systemd-analyze (before 250) cannot judge units offline")
    assert result.returncode == 0, result.stdout + result.stderr


@UNITS
def test_the_unit_runs_our_command(unit: Path) -> None:
    """Each unit runs a valid mailraft command with the paths that install-by-hand.md documents."""
    program, name, *arguments = shlex.split(_read_service_section(unit)["ExecStart"])
    (command,) = (each for path, each, _ in gen_docs.list_commands() if path == f"mailraft {name}")
    config = command.make_context(name, arguments).params["config"]
    guide = (ROOT / "docs/install-by-hand.md").read_text("utf-8")
    assert str(config).replace("%i", "1") in guide
    assert str(Path(program).parents[1]) in guide


@UNITS
def test_the_unit_waits_for_a_clean_stop(unit: Path) -> None:
    """Each unit allows enough time for a clean shutdown, and does not restart after a usage
    error.
    """
    grace, drain = (
        kind.model_fields[name].default
        for kind, name in ((NodeSettings, "stop_grace_s"), (RouterSettings, "drain_s"))
    )
    service = _read_service_section(unit)
    assert float(service["TimeoutStopSec"]) > grace + drain + STOP_MARGIN_S
    assert service["KillSignal"] == "SIGTERM"
    assert service["Restart"] == "on-failure"
    assert int(service["RestartPreventExitStatus"]) == ExitCode.USAGE


@UNITS
def test_a_start_that_lacks_its_volume_is_repeated(unit: Path) -> None:
    """Each unit names the one that starts it again, which Restart= does not do for a mount."""
    assert "\nOnFailure=mailraft-retry@%N.service\n" in unit.read_text("utf-8")
    retry = _read_service_section(SYSTEMD / "mailraft-retry@.service")
    assert retry["ExecStart"].endswith("systemctl start %i.service")
    assert retry["Restart"] == "on-failure"


def test_no_image_names_a_registry() -> None:
    """The container files leave the choice of a registry to the engine."""
    for name in ("Containerfile", "compose.yaml"):
        text = (ROOT / "deploy/container" / name).read_text("utf-8")
        images = re.findall(r"^(?: *image: |ARG PYTHON_IMAGE=)(.+)$", text, re.MULTILINE)
        assert images
        assert not [image for image in images if "/" in image]


@pytest.mark.slow
def test_each_container_has_its_own_key_only(tmp_path: Path) -> None:
    """After the setup commands in compose.yaml, each container has only its own key and not the
    CA's.
    """
    commands = re.findall(r"^#     (.+)$", COMPOSE, re.MULTILINE)
    script = "\n".join(each for each in commands if not each.startswith("sudo "))
    path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    subprocess.run(
        ["sh", "-eu", "-c", script], cwd=tmp_path, env={"PATH": path}, check=True, timeout=50
    )
    services = re.findall(r"^  ([a-z0-9-]+):\n    <<: \*process$", COMPOSE, re.MULTILINE)
    mounted = re.findall(r"- \./(\S+):/etc/mailraft/certs:ro", COMPOSE)
    assert mounted == [f"certs/{name}" for name in services]
    assert len(services) == 7
    for name in services:
        files = sorted(each.name for each in (tmp_path / "certs" / name).iterdir())
        as_gateway = ["gateway.key", "gateway.pem"] if name == "grpc" else []
        web_key = ["web.secret"] if name == "web" else []
        assert files == ["ca.pem", *as_gateway, f"{name}.key", f"{name}.pem", *web_key]
    others = re.findall(r"- (\./\S+?):", COMPOSE)
    assert {each for each in others if not each.startswith("./certs/")} == {"./map.json", "./tls"}


def test_the_image_includes_every_package() -> None:
    """The container build context includes every top-level package, which the wheel needs."""
    included = (ROOT / "deploy/container/Containerfile.dockerignore").read_text("utf-8").split()
    assert {f"!{directory.split('/')[0]}" for directory in PACKAGES.values()} <= set(included)


def test_the_image_has_a_licence_notice_for_every_dependency() -> None:
    """The notices name exactly those packages that install no licence file of their own."""
    directory = ROOT / "deploy/container"
    recipe = (directory / "Containerfile").read_text("utf-8")
    [extras] = re.findall(r"install\.sh /opt/mailraft (.+)", recipe)
    lock = lock_entries.LOCK.read_text("utf-8")
    project = lock_entries.PYPROJECT.read_text("utf-8")
    lacking = {
        name
        for name in lock_entries.find_required(lock, project, extras.split())
        for installed in metadata.distributions(name=name)
        if not re.search(r"/(LICEN[CS]E|COPYING)", installed.read_text("RECORD") or "")
    }
    notices = (directory / "third-party-notices.txt").read_text("utf-8")
    assert set(re.findall(r"^(\S+): Copyright", notices, re.MULTILINE)) == lacking


@pytest.mark.parametrize("name", SERVICES)
def test_each_service_accepts_its_environment(monkeypatch: pytest.MonkeyPatch, name: str) -> None:
    """The variables in compose.yaml are valid settings, and open the port of the health check."""
    service = SERVICES[name]
    kinds = {
        "node": NodeSettings,
        "router": RouterSettings,
        "gateway": GatewaySettings,
        "web": WebSettings,
    }
    kind = kinds[service["command"][0]]
    for variable, value in service["environment"].items():
        if variable == "TMPDIR":
            assert value in service["volumes"]
            continue
        assert variable.removeprefix("MAILRAFT_").lower() in kind.model_fields
        monkeypatch.setenv(variable, value)
    assert load(kind, None).health_address in service["healthcheck"]["test"][-1]
    assert "mem_limit" in service


def test_the_grpc_gateway_is_private() -> None:
    """The gateway with the gRPC listener advertises its own name, and publishes no port."""
    assert SERVICES["grpc"]["environment"]["MAILRAFT_GRPC_ADVERTISE_ADDRESS"] == "grpc:7400"
    assert "ports" not in SERVICES["grpc"]


async def test_listening_on_all_addresses_requires_tls(tmp_path: Path) -> None:
    """The image's default command refuses --insecure before it creates or starts anything."""
    cluster = LocalCluster(tmp_path / "cluster", LocalOptions(insecure=True, listen_all=True))
    with pytest.raises(SettingsError, match="cannot be combined with --insecure"):
        await cluster.launch()
    assert not cluster.folder.exists()


async def test_the_health_check_passes() -> None:
    """The container health check passes only once the process is ready."""
    checks = {"serving": "starting"}
    port = probes.ProbeServer(lambda: checks, serves_metrics=False)
    await port.start("127.0.0.1:0", Insecure())
    script = SERVICES["router"]["healthcheck"]["test"][-1]
    assert ":9401" in script
    script = script.replace(":9401", f":{port.port}")

    async def status() -> tuple[int | None, bytes]:
        process = await asyncio.create_subprocess_exec(
            sys.executable, "-c", script, stderr=asyncio.subprocess.PIPE
        )
        _, stderr = await process.communicate()
        return process.returncode, stderr

    try:
        code, result = await status()
        assert (code, b"503" in result) == (1, True), result
        checks["serving"] = ""
        assert await status() == (0, b"")
    finally:
        await port.stop()
