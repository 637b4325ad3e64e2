"""Tests of the mail about alarms, with the leader's real lease and a scripted relay."""

from __future__ import annotations

import email.policy
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from mailraft.cluster.control.alarm_mail_lease import AlarmMailLease
from mailraft.cluster.process.alarm_mail import ledger
from mailraft.cluster.process.alarm_mail.ledger import HOUR_MS, POLLS_TO_BEGIN, POLLS_TO_END
from mailraft.cluster.process.alarm_mail.mailer import RETRY_POLLS, AlarmMailer
from mailraft.cluster.process.alarm_mail.message import AlarmRoute
from mailraft.cluster.process.alarm_mail.state import FILE_NAME, AlarmStateFile
from mailraft.gateway.outgoing.smtp import SmtpRelay
from mailraft.v1 import admin_pb2
from mailraft.wire import errors
from scripted_relay import ScriptedRelay, run_relay

ADDRESS = "ops@example.net"


class AlarmSite:
    """A leader of the meta group, and the gateways that poll it every 30 simulated seconds."""

    def __init__(self, directory: Path, relay: ScriptedRelay) -> None:
        self.directory = directory
        self.relay = relay
        self.uptime_s = 0
        self.offset_ms = 1_800_000_000_000
        self.alarms: list[admin_pb2.Alarm] = []
        self.failure: errors.MailraftError | None = None
        self.hosted = {"example.org"}
        self.mailers: list[AlarmMailer] = []
        self.files: list[AlarmStateFile] = []
        self.elect()

    def elect(self) -> None:
        """Replace the leader by one that knows nothing."""
        self.lease = AlarmMailLease(lambda: self.uptime_s)

    def start(self, host: str = "mail1", address: str = ADDRESS, relay: str = "") -> AlarmMailer:
        """Start a gateway. Without a host, it has no directory for its state."""
        smtp = SmtpRelay(relay or self.relay.address)
        route = AlarmRoute(smtp, "mx", "postmaster@example.org", address)
        self.files.append(AlarmStateFile(self.directory / host if host else None))
        mailer = AlarmMailer(route, self.files[-1], self._poll, self._is_hosted, self._now_ms)
        self.mailers.append(mailer)
        return mailer

    def stop(self) -> None:
        """Stop all gateways."""
        for each in self.files:
            each.close()
        self.mailers.clear()

    def set_alarms(self, *ids: str, severity: int = admin_pb2.ALARM_SEVERITY_WARNING) -> None:
        """Replace the active alarms."""
        self.alarms = [admin_pb2.Alarm(id=each, severity=severity, message="ü") for each in ids]

    async def run(self, polls: int) -> list[str]:
        """Let every gateway poll, and return the subjects of the new mail."""
        known = len(self.relay.messages)
        for _ in range(polls):
            self.uptime_s += 30
            for mailer in self.mailers:
                await mailer.run_round()
        mails = (parse(each) for each in self.relay.messages[known:])
        return [each["Subject"].removeprefix("[mx] ") for each in mails]

    def _now_ms(self) -> int:
        return self.offset_ms + self.uptime_s * 1000

    async def _poll(self, request: admin_pb2.PollAlarmsRequest) -> admin_pb2.PollAlarmsResponse:
        if self.failure is not None:
            raise self.failure
        response = self.lease.poll(request)
        response.alarms.extend(self.alarms)
        return response

    async def _is_hosted(self, domain: str) -> bool:
        if self.failure is not None:
            raise self.failure
        return domain in self.hosted


def parse(content: bytes):
    """Parse a mail."""
    return email.message_from_bytes(content, policy=email.policy.default)


@pytest.fixture
async def site(tmp_path: Path) -> AsyncIterator[AlarmSite]:
    """Yield a site without gateways."""
    async with run_relay() as relay:
        site = AlarmSite(tmp_path, relay)
        yield site
        site.stop()


async def test_three_hosts_send_one_mail_for_each_event(site: AlarmSite) -> None:
    """An alarm is mailed when it begins, after a day, when it becomes critical and when it ends."""
    for host in ("mail1", "mail2", "mail3"):
        site.start(host)
    site.set_alarms("disk-full/2")
    assert not await site.run(POLLS_TO_BEGIN - 1)
    assert await site.run(1) == ["ALARM: disk-full/2"]
    site.offset_ms += 23 * HOUR_MS
    assert not await site.run(2)
    site.offset_ms += HOUR_MS
    assert await site.run(2) == ["STILL ACTIVE: disk-full/2"]
    site.set_alarms("disk-full/2", severity=admin_pb2.ALARM_SEVERITY_CRITICAL)
    assert await site.run(2) == ["ALARM: disk-full/2"]
    site.set_alarms()
    assert not await site.run(POLLS_TO_END - 1)
    assert await site.run(3) == ["ENDED: disk-full/2"]
    first = parse(site.relay.messages[0])
    assert (first["To"], first["Auto-Submitted"]) == (ADDRESS, "auto-generated")
    assert all(each in first.get_content() for each in ("ü", "Enlarge the disk", "disk-full.md"))
    assert f"RCPT TO:<{ADDRESS}>" in site.relay.commands


async def test_an_early_warning_is_repeated_weekly(site: AlarmSite) -> None:
    """The CA's 180 days do not cause 180 mails."""
    site.start()
    site.set_alarms("certificate-expiring/authority")
    assert await site.run(POLLS_TO_BEGIN)
    site.offset_ms += 167 * HOUR_MS
    assert not await site.run(1)
    site.offset_ms += HOUR_MS
    assert await site.run(1) == ["STILL ACTIVE: certificate-expiring/authority"]


async def test_flapping_is_one_alarm(site: AlarmSite) -> None:
    """An alarm that never lasts is still reported, and only once."""
    site.start()
    subjects = []
    for _ in range(8):
        site.set_alarms("node-slow/1")
        subjects += await site.run(1)
        site.set_alarms()
        subjects += await site.run(3)
    assert subjects == ["ALARM: node-slow/1"]


async def test_the_number_of_mails_is_bounded(site: AlarmSite) -> None:
    """After a burst, the news waits for one mail, which also has the alarms that have passed."""
    site.start()
    subjects = []
    for number in range(12):
        site.set_alarms(f"node-silent/{number}")
        subjects += await site.run(POLLS_TO_BEGIN)
    assert len(subjects) == ledger.BURST_MAILS
    site.offset_ms += HOUR_MS
    [subject] = await site.run(1)
    assert "BEGAN AND ENDED: node-silent/6" in subject


async def test_restarts_and_elections_repeat_nothing(site: AlarmSite) -> None:
    """The ledger survives in the file of a host, and also in the memory of the leader."""
    site.start()
    site.set_alarms("disk-full/2")
    assert await site.run(POLLS_TO_BEGIN)
    site.stop()
    site.elect()
    site.start()
    assert not await site.run(POLLS_TO_END + 1)
    site.stop()
    site.start(host="")
    assert not await site.run(POLLS_TO_END + 1)
    site.set_alarms()
    assert await site.run(POLLS_TO_END) == ["ENDED: disk-full/2"]


async def test_each_host_reports_an_outage_once(site: AlarmSite) -> None:
    """The alarms that cannot be read do not end, and a restart in the outage repeats nothing."""
    hosts = ("mail1", "mail1", "mail2")
    for host in hosts:
        site.start(host)
    site.set_alarms("disk-full/2")
    assert await site.run(POLLS_TO_BEGIN)
    site.failure = errors.NoLeaderError("no leader")
    assert await site.run(POLLS_TO_END + 1) == ["ALARM: no-response"] * 2
    site.stop()
    for host in hosts:
        assert site.start(host).is_outside_recipient("Example.net")
    assert not await site.run(POLLS_TO_BEGIN + 1)
    site.failure = None
    assert await site.run(POLLS_TO_END + 1) == ["ENDED: no-response"] * 2


async def test_only_a_confirmed_outside_recipient_bypasses_the_store(site: AlarmSite) -> None:
    """Postfix must never take a hosted domain for a foreign one."""
    mailer = site.start()
    assert not mailer.is_outside_recipient(ADDRESS)
    await site.run(1)
    assert mailer.is_outside_recipient(ADDRESS)
    assert not mailer.is_outside_recipient("other@example.net")
    site.hosted.add("example.net")
    await site.run(1)
    assert not mailer.is_outside_recipient(ADDRESS)


async def test_another_gateway_sends_if_a_relay_fails(site: AlarmSite, caplog) -> None:
    """The gateway with the failed relay logs that, and gives up its lease."""
    site.start(relay=str(site.directory / "no-relay"))
    site.start("mail2")
    site.set_alarms("disk-full/2")
    assert await site.run(POLLS_TO_BEGIN + RETRY_POLLS + 1) == ["ALARM: disk-full/2"]
    assert caplog.text.count("cannot mail the alarms") == 1


@pytest.mark.parametrize("step", ["MAIL", "RCPT", "."])
async def test_a_refused_mail_is_retried(site: AlarmSite, step: str) -> None:
    """Even a final refusal does not count as a mailed alarm."""
    site.start()
    site.relay.replies = {step: ["550 no"]}
    site.set_alarms("disk-full/2")
    assert not await site.run(POLLS_TO_BEGIN + RETRY_POLLS - 1)
    assert await site.run(2) == ["ALARM: disk-full/2"]


async def test_a_clock_that_was_ahead_silences_nothing(site: AlarmSite) -> None:
    """The limit and the reminders recover from a mail that is dated next year."""
    site.start()
    site.set_alarms("disk-full/2")
    site.offset_ms += 8_760 * HOUR_MS
    assert await site.run(POLLS_TO_BEGIN)
    site.offset_ms -= 8_760 * HOUR_MS
    await site.run(1)
    site.offset_ms += 24 * HOUR_MS
    assert await site.run(1) == ["STILL ACTIVE: disk-full/2"]


async def test_damaged_state_does_not_stop_the_mail(site: AlarmSite, caplog) -> None:
    """Neither a file that cannot be read or written nor a malformed ledger matters."""
    (site.directory / "mail1" / FILE_NAME).mkdir(parents=True)
    site.lease.poll(admin_pb2.PollAlarmsRequest(ledger=b"{", ledger_version=7))
    site.start()
    site.set_alarms("disk-full/2")
    assert await site.run(POLLS_TO_BEGIN + 2) == ["ALARM: disk-full/2"]
    assert caplog.text.count("cannot write") == 1
    assert caplog.text.count("is malformed") == 1


async def test_a_new_address_is_told_of_the_active_alarms(site: AlarmSite) -> None:
    """A corrected address need not wait for the next reminder."""
    site.start()
    site.set_alarms("disk-full/2")
    await site.run(POLLS_TO_BEGIN)
    site.stop()
    site.start(address="new@example.net")
    assert await site.run(POLLS_TO_BEGIN) == ["ALARM: disk-full/2"]


async def test_an_older_leader_is_no_outage(site: AlarmSite, caplog) -> None:
    """A rolling upgrade causes one log line, and no mail."""
    site.start()
    site.failure = errors.UnimplementedError()
    assert not await site.run(POLLS_TO_BEGIN + 1)
    assert caplog.text.count("no alarms are mailed") == 1


async def test_a_critical_alarm_is_mailed_among_many(site: AlarmSite) -> None:
    """The ledger and the subject are bounded."""
    site.start()
    site.set_alarms(*(f"node-silent/{number}" for number in range(300)))
    site.alarms.append(admin_pb2.Alarm(id="no-leader", severity=admin_pb2.ALARM_SEVERITY_CRITICAL))
    assert await site.run(POLLS_TO_BEGIN) == [
        "ALARM: no-leader, node-silent/0, node-silent/1 and 198 more"
    ]


@pytest.mark.parametrize(
    "values", [{"lease_ms": 600_001}, {"ledger": bytes(2**20 + 1)}, {"ledger_version": 2**64 - 1}]
)
def test_bad_polls_are_refused(values) -> None:
    """No gateway gets an endless lease or unbounded memory."""
    with pytest.raises(errors.BadFieldError):
        AlarmMailLease().poll(admin_pb2.PollAlarmsRequest(**values))
