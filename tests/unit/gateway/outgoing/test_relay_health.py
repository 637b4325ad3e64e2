"""A relay that refuses the gateway's account defers the mail, and raises an alarm."""

from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from mailraft.cluster.control import relay_alarms
from mailraft.cluster.ops.status import is_fault
from mailraft.cluster.process.relay_monitor import RelayMonitor
from mailraft.gateway.outgoing import relay_health
from mailraft.gateway.outgoing.results import AttemptResults
from mailraft.gateway.outgoing.smtp import SmtpReply
from mailraft.wire import errors
from released_mail import CAROL, ReleaseSite, run_release_site

PAUSED = "554 Message rejected: Sending paused for this account."


@pytest.fixture
async def site(tmp_path: Path) -> AsyncIterator[ReleaseSite]:
    """Yield a site with a gateway, in whose queue mail expires at once."""
    async with run_release_site(tmp_path) as running:
        await running.start_gateway(age_max_s=0)
        yield running


@pytest.mark.parametrize(
    ("reply", "is_blocked"),
    [
        (PAUSED, True),
        ("554 Access denied: User `arn:x' is not authorized to perform `ses:SendRawEmail'", True),
        ("550 5.1.8 Access denied, bad outbound sender AS(42004)", True),
        ("554 5.2.0 STOREDRV.Submission.Exception:OutboundSpamException; Failed", True),
        ("550 5.7.705 Access denied, tenant has exceeded threshold", True),
        ("550 5.7.0 Mail relay denied [192.0.2.1].", True),
        ("550 5.1.8 <a@b>: Sender address rejected: Domain not found", False),
        ("550 5.1.1 <a@b>: Recipient address rejected: host said: Mail relay denied", False),
        ("554 Message rejected: Email address is not verified.", False),
        ("250 Sending paused for nobody", False),
    ],
)
def test_only_refusals_of_the_account_are_recognized(reply: str, is_blocked: bool) -> None:
    """A refusal of one sender or recipient still fails that mail."""
    assert SmtpReply(int(reply[:3]), reply[4:]).refuses_access == is_blocked


@pytest.mark.parametrize("step", ["MAIL", "RCPT", "."])
async def test_a_paused_account_defers_mail(site: ReleaseSite, step: str) -> None:
    """The mail does not expire, and the problem is reported until it has been sent."""
    [gateway] = site.api.gateways
    site.relay.replies = {step: [f"{PAUSED} Ask anna@example.org."]}
    sent = await site.send(CAROL)
    await site.wait_for_queue("deferred")
    assert await site.read_status(sent) == ["DEFERRED 4.0.0"]
    await site.send(CAROL)
    await site.wait_for_queue("deferred")
    assert gateway.describe_relay_problem().endswith(f"{PAUSED} Ask *@example.org.")
    await site.flush()
    assert await site.read_status(sent) == ["RELAYED 2.0.0"]
    assert gateway.describe_relay_problem() == ""


def observe(health: relay_health.RelayHealth, code: int, text: str, count: int = 1) -> str:
    """Give some messages the same reply to their recipient, and return the resulting problem."""
    for _ in range(count):
        status = AttemptResults()
        status.add_refusal(CAROL, SmtpReply(code, text, "RCPT"))
        health.observe_results("entry", status)
    return health.describe_problem()


def test_a_run_of_failures_is_a_problem(clock) -> None:
    """Unknown recipients do not count, and a success or time ends every problem."""
    health = relay_health.RelayHealth()
    assert observe(health, 550, "5.1.1 User unknown", 20) == ""
    assert observe(health, 554, "No credit", 9) == ""
    problem = observe(health, 554, "No credit")
    assert "the last 10 messages have failed" in problem
    assert "No credit" in problem
    assert observe(health, 250, "Ok") == ""
    assert observe(health, 554, "No credit", 10)
    health.observe_access_error("deleted", "refused")
    clock.advance(relay_health.FAILURES_LIFETIME_S)
    assert health.describe_problem() == ""


async def test_reports_raise_and_end_the_alarm() -> None:
    """A healthy gateway sends nothing, and one that has stopped does not keep its alarm."""
    times_s = [0.0]
    problems = ["", "refused\n" * 200, "", "", "refused"]
    reports = relay_alarms.RelayReports(lambda: times_s[-1])
    sent = []

    async def send(reporter: str, problem: str) -> None:
        sent.append(problem)
        reports.record(reporter, problem)

    monitor = RelayMonitor(lambda: problems.pop(0), send)
    for expected in ([], ["relay-failing"], [], [], ["relay-failing"]):
        await monitor.run_round()
        assert [each.id for each in reports.iter_alarms()] == expected
    assert len(sent) == 3
    times_s.append(relay_alarms.REPORT_LIFETIME_S + 1)
    assert not list(reports.iter_alarms())
    assert not is_fault("relay-failing")


@pytest.mark.parametrize("problem", ["a\x1b[2J", "a" * 601])
def test_bad_reports_are_refused(problem: str) -> None:
    """No report can make the status of the cluster unreadable."""
    with pytest.raises(errors.BadFieldError):
        relay_alarms.RelayReports().record("gateway", problem)
