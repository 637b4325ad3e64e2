"""Tests the start and the end of `mailraft test-kit`, and its pytest plugin."""

import json
import os
import signal
import socket
import subprocess
import sys
from contextlib import contextmanager

import psutil
import pytest

from commands import COMMAND
from mailraft.client.testing import KitClient, KitError, start_kit
from mailraft.cluster.local import runfile
from manual.pages import Repository
from waiting import block_until

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

DEADLINE_S = 240
BLOCKS = {each.info: each.text for each in Repository().pages["docs/testing.md"].list_code()}
PYTEST = (sys.executable, "-m", "pytest", "-q", "-p", "no:locust", "-p", "no:schemathesis")
SEND_PROGRAM = """
import os, sys
from mailraft.client import Client
from mailraft.client.testing import KitClient

server = os.environ["MAILRAFT_SERVER"]
with Client(server, certs=os.environ["MAILRAFT_CERTS"], deadline_s=60) as mail:
    mail.create_account("shop@example.org")
    mail.send("shop@example.org", to="kim@example.net", subject="Captured")
print(KitClient(os.environ["MAILRAFT_KIT_URL"]).list_messages()[0].subject)
sys.exit(7)
"""
COMMAND_TESTS = f"""
import subprocess

def test_command(mailraft_kit):
    subprocess.run([*{COMMAND!r}, "account", "create", "anna"], check=True)
    with mailraft_kit.connect() as mail:
        assert mail.get_account("anna").account_id == "anna"
"""
FAILING_TESTS = """
from pathlib import Path

def write_log(kit, text):
    with Path(kit.addresses["logs"], "router.log").open("a") as log:
        print(text, file=log)

def test_passing(mailraft_kit):
    write_log(mailraft_kit, "EARLIER".lower())

def test_failing(mailraft_kit):
    write_log(mailraft_kit, "RELEVANT".lower())
    assert False

def test_failing_without_the_kit():
    assert False
"""


@pytest.fixture
def temporary(tmp_path, monkeypatch):
    """Return the directory in which the kits of the test create theirs."""
    directory = tmp_path / "temporary"
    directory.mkdir()
    monkeypatch.setenv("TMPDIR", str(directory))
    monkeypatch.chdir(tmp_path)
    return directory


def run(*command, **variables):
    """Run a program with further environment variables, and return its result."""
    environment = os.environ | variables
    return subprocess.run(
        command, env=environment, capture_output=True, text=True, timeout=DEADLINE_S, check=False
    )


@contextmanager
def run_kit(*command):
    """Yield the process of a kit with one node, and a client of it."""
    arguments = [*COMMAND, "test-kit", "--nodes=1", "--json", "--", *command]
    with subprocess.Popen(arguments, stdout=subprocess.PIPE, stderr=subprocess.STDOUT) as process:
        try:
            yield process, KitClient(json.loads(process.stdout.readline())["url"])
        finally:
            process.kill()


def has_ended(process):
    """Return whether a process has exited, whether or not it was reaped."""
    try:
        # The main thread becomes a zombie before the other threads have ended.
        return process.status() == psutil.STATUS_ZOMBIE and process.num_threads() <= 1
    except psutil.NoSuchProcess:
        return True


def write_example(directory):
    """Write the pytest example of the manual."""
    (directory / "conftest.py").write_text(BLOCKS["python conftest"])
    (directory / "test_shop.py").write_text(BLOCKS["python pytest"])


def test_a_command_never_reaches_the_cluster_of_the_environment(temporary, tmp_path):
    """The variables of a real cluster reach no server, and the command's result is passed on."""
    (tmp_path / "logs").mkdir()  # An earlier run has created it.
    with socket.create_server(("127.0.0.1", 0)) as real_server:
        address = f"127.0.0.1:{real_server.getsockname()[1]}"
        arguments = ("--nodes=1", "--log-dir=logs", "--", sys.executable, "-c", SEND_PROGRAM)
        variables = {"MAILRAFT_SERVER": address, "MAILRAFT_SMTP_RELAY": address}
        result = run(*COMMAND, "test-kit", *arguments, **variables, mailraft_smtp_relay=address)
        real_server.setblocking(False)
        with pytest.raises(BlockingIOError):
            real_server.accept()
    assert (result.returncode, result.stdout) == (7, "Captured\n"), result.stderr
    assert "serving" in (tmp_path / "logs/n1.log").read_text()
    assert list(temporary.iterdir()) == []


@pytest.mark.parametrize(
    ("number", "command", "status"),
    [
        (signal.SIGINT, (), 0),
        (signal.SIGKILL, (), -signal.SIGKILL),
        (signal.SIGKILL, ("sleep", "600"), -signal.SIGKILL),
        (signal.SIGTERM, ("sleep", "600"), 128 + signal.SIGTERM),
    ],
)
def test_nothing_outlives_the_kit(temporary, number, command, status):
    """However the kit ends, it leaves no file and no process, not even a frozen one."""
    with run_kit(*command) as (process, kit):
        kit.freeze(1)
        children = psutil.Process(process.pid).children(recursive=True)
        process.send_signal(number)
        assert process.wait(DEADLINE_S) == status
    assert len(children) >= 4
    block_until(lambda: all(map(has_ended, children)), 60, poll_s=0.05)
    assert list(temporary.iterdir()) == []
    with pytest.raises(KitError, match="no test kit responds"):
        kit.reset()


def test_a_crashed_server_is_reported():
    """A server that has exited without a request is not restarted, which would hide a defect."""
    with start_kit(["--nodes=1"]) as kit:
        router = psutil.Process(runfile.read(kit.certs.parent).router.pid)
        router.kill()
        block_until(lambda: has_ended(router), 60, poll_s=0.05)
        with pytest.raises(KitError, match="router was killed by SIGKILL"):
            kit.list_messages(timeout_s=0.1)
        with pytest.raises(KitError, match="router was killed by SIGKILL"):
            kit.reset()
    assert not kit.certs.exists()


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["--nodes=0"], "Invalid value for '--nodes'"),
        (["--server=127.0.0.1:1"], "No such option"),
        (["--log-dir=/dev/null/logs"], "cannot use /dev/null/logs"),
    ],
)
def test_a_failed_start_names_its_cause(arguments, message):
    """The error of the command reaches the test that wanted the kit."""
    with pytest.raises(KitError, match=message), start_kit(arguments):
        pass


def test_a_missing_extra_is_explained(monkeypatch):
    """A user of Python 3.15, where the extra cannot be installed, learns of the alternative."""
    monkeypatch.setitem(sys.modules, "rocksdict", None)
    with pytest.raises(KitError, match="or in another one"), start_kit():
        pass


def test_an_unknown_command_is_refused(temporary):
    """A misspelled command is reported before anything starts."""
    result = run(*COMMAND, "test-kit", "--", "./missing")
    assert result.returncode == 2
    assert "the command './missing' was not found" in result.stderr
    assert list(temporary.iterdir()) == []


@pytest.mark.usefixtures("temporary")
@pytest.mark.parametrize("prefix", [(), (*COMMAND, "test-kit", "--")], ids=["own", "running"])
def test_the_pytest_example_passes(tmp_path, prefix):
    """The manual's tests pass with a kit that the fixture starts, and with one that is running."""
    write_example(tmp_path)
    # This option would prevent the start, so a success shows that the running kit was used.
    options = ("-o", "mailraft_kit_options=--nodes=0") if prefix else ()
    result = run(*prefix, *PYTEST, *options)
    assert "3 passed" in result.stdout, result.stdout + result.stderr


@pytest.mark.usefixtures("temporary")
def test_the_fixture_refuses_what_cannot_work(tmp_path):
    """The configured options reach the kit, and parallel workers cannot share a running one."""
    write_example(tmp_path)
    (tmp_path / "pyproject.toml").write_text('[tool.pytest]\nmailraft_kit_options = ["--nodes=0"]')
    assert "Invalid value for '--nodes'" in run(*PYTEST).stdout
    result = run(*PYTEST, MAILRAFT_KIT_URL="unused", PYTEST_XDIST_WORKER_COUNT="2")
    assert "KitError: parallel workers would reset" in result.stdout


def run_tests(directory, tests, *options, **variables):
    """Run the code of a test module with a kit of one node, and return the output of pytest."""
    (directory / "conftest.py").write_text(BLOCKS["python conftest"])
    (directory / "test_service.py").write_text(tests)
    return run(*PYTEST, "-o", "mailraft_kit_options=--nodes=1", *options, **variables).stdout


@pytest.mark.usefixtures("temporary")
def test_the_fixture_directs_commands_to_the_kit(tmp_path):
    """A test's `mailraft` command does not act on the cluster that the developer's shell names."""
    variables = {"MAILRAFT_SERVER": "127.0.0.1:1", "MAILRAFT_CERTS": str(tmp_path)}
    assert "1 passed" in run_tests(tmp_path, COMMAND_TESTS, **variables)


@pytest.mark.usefixtures("temporary")
def test_a_failure_shows_the_logs_of_its_test(tmp_path):
    """The report has what the servers have logged during the failed test, and nothing earlier."""
    output = run_tests(tmp_path, FAILING_TESTS, "-rA")
    assert "2 failed, 1 passed" in output
    assert output.count("Captured log of mailraft router") == 1
    assert "relevant" in output
    assert "earlier" not in output
