"""Every endless loop of a server runs in the task runner, so that none ends unnoticed."""

import ast
from pathlib import Path

import pytest

pytestmark = pytest.mark.every_commit

ROOT = Path(__file__).parents[3]
# The other packages hold commands, which end with the error of such a loop.
SERVER_PACKAGES = (
    *("accounts", "cluster/control", "cluster/process", "common", "gateway", "node", "router"),
    *("web", "wire"),
)
EXEMPT = {
    "common/background.py: run",
    # These loops end with their connection, stream or subscription.
    "gateway/jmap/push/claims.py: run",
    "gateway/jmap/push/streams.py: _send_keepalives",
    "gateway/lmtp/server.py: run",
    "gateway/postfix/sasl.py: run",
    "gateway/quota/policy.py: serve",
    "node/peers/link.py: _run_sessions",
    "router/aio/watch.py: _write",
    "wire/server/incoming.py: drain",
    # This loop ends with the reads that wait for its node, each of which has its own timeout.
    "router/aio/nodes.py: _probe_node",
    # These loops are steps of a request or of a task, and their callers await them.
    "gateway/outgoing/smtp.py: _drain",
    "gateway/sessions/queries.py: _wait_until_closed",
    "node/cold/pack_reader.py: _list_locations",
    "node/common/throttle.py: pace_cpu",
    "node/peers/snapshot_receiver.py: wait_for_disk",
    "node/query_index/saver.py: _save_if_due",
    "node/query_index/saver.py: _update_and_save",
}


def is_endless(loop):
    """Return whether a loop is unconditional or sleeps between its rounds, and has no exit."""
    if any(isinstance(each, ast.Return | ast.Break | ast.Yield) for each in ast.walk(loop)):
        return False
    statements = [ast.unparse(each) for each in loop.body if isinstance(each, ast.Expr)]
    sleeps = any(each.startswith("await asyncio.sleep(") for each in statements)
    return sleeps or ast.unparse(loop.test) == "True"


def find_unobserved_loops(source):
    """Return the coroutine functions with an endless loop that no BackgroundTask names."""
    if "async def" not in source or "while " not in source:
        return []
    nodes = list(ast.walk(ast.parse(source)))
    declared = set()
    for call in nodes:
        if isinstance(call, ast.Call) and ast.unparse(call.func) == "BackgroundTask":
            declared.update(getattr(each, "attr", None) for each in ast.walk(call.args[1]))
    return [
        function.name
        for function in nodes
        if isinstance(function, ast.AsyncFunctionDef)
        and function.name not in declared
        and any(isinstance(each, ast.While) and is_endless(each) for each in ast.walk(function))
    ]


@pytest.mark.slow
def test_servers_have_no_unobserved_loops():
    """Declare one round of a new loop as a BackgroundTask, and pass that to `start_task`."""
    found = {
        f"{path.relative_to(ROOT)}: {name}"
        for package in SERVER_PACKAGES
        for path in (ROOT / package).rglob("*.py")
        for name in find_unobserved_loops(path.read_text("utf-8"))
    }
    assert not found - EXEMPT
    assert "common/background.py: run" in found


@pytest.mark.parametrize(
    ("body", "is_found"),
    [
        ("while True:\n  await queue.get()", True),
        ("while not stopped:\n  check()\n  await asyncio.sleep(1)", True),
        ("while True:\n  if await attempt(): return", False),
        ("while True:\n  await queue.get()\nBackgroundTask('poll', self.poll)", False),
    ],
)
def test_the_search_finds_endless_loops(body, is_found):
    """A loop with an exit is not periodic, and the runner restarts a declared one."""
    assert bool(find_unobserved_loops(f"async def poll():\n {body}")) == is_found
