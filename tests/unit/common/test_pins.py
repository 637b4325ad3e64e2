"""A pinned package that has been replaced is reported."""

import tomllib
from importlib import metadata

import pytest
from packaging.requirements import Requirement
from structlog.testing import capture_logs

import tidy
from mailraft.cluster.doctor.checks import run_check
from mailraft.cluster.process import compose
from mailraft.common.pins import list_pinned_packages
from mailraft.wire.server.factory import TESTED_GRPCIO_VERSIONS

MISMATCH = "rocksdict 0.3.999 is installed, but this release has been tested only with"


@pytest.fixture
def replaced_rocksdict(monkeypatch):
    """Let rocksdict have another version, and let all other pinned packages be absent."""

    def get_version(name):
        if name != "rocksdict":
            raise metadata.PackageNotFoundError(name)
        return "0.3.999"

    monkeypatch.setattr(metadata, "version", get_version)


def test_the_servers_pin_the_packages_whose_internals_they_use():
    """The installed metadata has the pins, and the pinned grpcio enables the polled server."""
    pins = {each.name: each.pinned_version for each in list_pinned_packages()}
    assert pins.keys() >= {"grpcio", "rocksdict", "pysyncobj", "imapclient", "locust"}
    assert pins["grpcio"] in TESTED_GRPCIO_VERSIONS
    assert [each.status for each in run_check("packages", None)] == ["ok"]


def test_the_client_pins_nothing():
    """A pin would conflict with the dependencies of an application."""
    project = tomllib.loads((tidy.ROOT / "pyproject.toml").read_text("utf-8"))["project"]
    requirements = map(Requirement, project["dependencies"])
    assert {limit.operator for each in requirements for limit in each.specifier} == {">=", "<"}


@pytest.mark.usefixtures("replaced_rocksdict")
def test_doctor_names_the_command_that_restores_a_pin():
    """A package that is not installed causes no finding."""
    [finding] = run_check("packages", None)
    assert finding.status == "warning"
    assert MISMATCH in finding.message
    assert "mailraft[node]" in finding.advice


@pytest.mark.usefixtures("replaced_rocksdict")
def test_a_server_warns_of_an_untested_package():
    """The log has the versions and the remedy."""
    with capture_logs() as records:
        compose._warn_of_untested_packages()
    [record] = records
    assert record["log_level"] == "warning"
    assert MISMATCH in record["event"]
    assert "mailraft[node]" in record["fix"]
