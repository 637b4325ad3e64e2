"""Tests what a service's tests can do with one running test kit."""

import _socket
import json
import smtplib
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from datetime import UTC, datetime, timedelta
from functools import partial
from http.client import HTTPConnection
from urllib.parse import urlsplit

import psutil
import pytest

from cli_runner import run_line
from local_up import log_in
from mailraft.client import ChangeCause, Client, MessageView, SendingState, errors
from mailraft.client.testing import KitClient, KitError, start_kit
from mailraft.cluster.local import runfile
from waiting import block_until

pytestmark = [pytest.mark.slow, pytest.mark.timeout(240)]

SHOP = "shop@example.org"
ANNA = "anna@example.org"
KIM = "kim@example.net"
PASSWORD = "a long password of the test"  # noqa: S105


@pytest.fixture(scope="module")
def running_kit():
    """Yield a kit with three nodes."""
    with start_kit() as kit:
        yield kit


@pytest.fixture
def kit(running_kit):
    """Return the kit in its initial state."""
    running_kit.reset()
    return running_kit


@pytest.fixture
def mail(kit):
    """Yield a client of the kit, in which the account SHOP exists."""
    with Client(kit.server, certs=kit.certs, deadline_s=60) as client:
        client.create_account(SHOP)
        yield client


def read_states(mail, submission):
    """Return the state and the status code of each recipient of a submission."""
    recipients = mail.get_submission(SHOP, submission.id).recipients
    return {each.email: (SendingState(each.state).name, each.status_code) for each in recipients}


def list_subjects(mail, account):
    """Return the subjects in an inbox."""
    page = mail.list_messages(account, view=MessageView.ENVELOPE)
    return [each.derived.envelope.subject for each in page.messages]


def run_as_admin(kit, line):
    """Run a command against the kit, and return its JSON output."""
    result = run_line(f"{line} --json --server {kit.server} --certs {kit.certs}", "")
    assert result.exit_code == 0, result.output
    return json.loads(result.stdout)


def get_pid(kit, node):
    """Return the process ID of a node."""
    return runfile.read(kit.certs.parent).nodes[node - 1].pid


def is_frozen(process):
    """Return whether a process is suspended."""
    return process.status() == psutil.STATUS_STOPPED


def test_outgoing_mail_is_captured(kit, mail):
    """A test reads the envelope and the decoded content of sent mail without polling."""
    assert kit.list_messages() == []
    sent = mail.send(
        SHOP, to=KIM, bcc="log@example.com", subject="Grüße", text=".Ä\n.\n", html="<p>Ä</p>"
    )
    [message] = kit.list_messages()
    assert message.sender == SHOP
    assert sorted(message.recipients) == [KIM, "log@example.com"]
    assert (message.subject, message.text) == ("Grüße", ".Ä\n.\n")
    assert message.html.strip() == "<p>Ä</p>"
    assert b"To: <kim@example.net>\r\n" in message.raw
    assert read_states(mail, sent)[KIM][0] == "RELAYED"
    assert list_subjects(mail, SHOP) == []


def test_a_large_message_reaches_a_local_recipient(kit, mail):
    """Mail between accounts is captured and delivered, also above the size of a small call."""
    mail.create_account(ANNA)
    text = ("x" * 70 + "\n") * 80_000
    mail.send(SHOP, to=ANNA, subject="Large", text=text)
    [message] = kit.list_messages()
    assert message.text == text
    assert list_subjects(mail, ANNA) == ["Large"]


def test_the_domain_decides_the_outcome(kit, mail):
    """Each recipient of one message gets its own outcome, which is stored when the call returns."""
    addresses = [KIM, "a@reject.test", "b@Bounce.Test", "c@defer.test", "d@complaint.test"]
    sent = mail.send(SHOP, to=addresses, text="Hello")
    [message] = kit.list_messages()
    assert len(message.recipients) == 3
    assert list(read_states(mail, sent).values()) == [
        ("RELAYED", "2.0.0"),
        ("FAILED", "5.1.1"),
        ("FAILED", "5.1.1"),
        ("DEFERRED", "4.2.0"),
        ("RELAYED", "2.0.0"),
    ]
    recipients = mail.get_submission(SHOP, sent.id).recipients
    assert [each.email for each in recipients if each.complaint_time_ms] == ["d@complaint.test"]
    assert {"Undelivered mail", "Abuse report"} < set(list_subjects(mail, SHOP))


@pytest.mark.parametrize("address", ["kim@bounce.test", "jörg@bounce.test", "jörg@complaint.test"])
def test_reports_fill_the_suppression_list(kit, mail, address):
    """The cluster treats the kit's reports as it treats those of real servers."""
    mail.update_suppression_list(SHOP, enabled=True)
    mail.send(SHOP, to=address, text="Hello")
    kit.list_messages()
    with pytest.raises(errors.RecipientSuppressedError):
        mail.send(SHOP, to=address, text="Again")


def test_a_full_mailbox_bounces(kit, mail):
    """Mail that a local account cannot take returns to its sender."""
    mail.create_account(ANNA, max_messages=1)
    mail.deliver(b"Subject: First\r\n\r\n", to=[ANNA])
    sent = mail.send(SHOP, to=ANNA, text="Hello")
    kit.list_messages()
    assert read_states(mail, sent) == {ANNA: ("FAILED", "5.2.2")}


def test_a_suspended_domain_bounces(kit, mail):
    """Mail that the cluster keeps deferring returns to its sender, and delays no other mail."""
    mail.create_account(KIM)
    run_as_admin(kit, "domain add example.net")
    run_as_admin(kit, "domain suspend example.net")
    sent = mail.send(SHOP, to=KIM, text="Hello")
    kit.list_messages()
    assert read_states(mail, sent) == {KIM: ("FAILED", "5.2.1")}


def test_a_feed_continues_across_a_reset(kit, mail):
    """A service that runs during all tests keeps receiving new mail."""
    with closing(mail.watch_feed(causes=[ChangeCause.DELIVERED])) as feed:
        next(feed)
        kit.reset()
        mail.create_account(ANNA)
        mail.deliver_to_addresses(b"Subject: Hello\r\n\r\n", ANNA)
        assert next(each for response in feed for each in response.events).account_id == ANNA


def test_deferred_mail_is_retried_on_request(kit, mail):
    """A retry transmits deferred mail, but not scheduled mail, and later mail is deferred again."""
    tomorrow = datetime.now(UTC) + timedelta(days=1)
    mail.send(SHOP, to=KIM, text="Later", send_at=tomorrow)
    sent = mail.send(SHOP, to="kim@defer.test", text="Hello")
    assert kit.list_messages() == []
    kit.retry_deferred()
    assert read_states(mail, sent)["kim@defer.test"][0] == "RELAYED"
    mail.send(SHOP, to="lee@defer.test", text="Hello")
    assert [each.recipients for each in kit.list_messages()] == [["kim@defer.test"]]


def test_a_reset_removes_names_and_settings(kit, mail):
    """Nothing that a service or an administrator has created remains for the next test."""
    settings = run_as_admin(kit, "settings get")
    mail.set_alias("help@example.org", [SHOP])
    run_as_admin(kit, "group create staff@example.org")
    run_as_admin(kit, "domain add example.org")
    run_as_admin(kit, "domain suspend example.org")
    run_as_admin(kit, "settings set send_recipients_per_hour=1")
    kit.reset()
    assert {each.account_id for each in mail.list_accounts()} == {"$web"}
    assert list(mail.list_aliases()) == []
    assert run_as_admin(kit, "settings get") | {"etag": ""} == settings | {"etag": ""}
    mail.create_account(SHOP)
    mail.send(SHOP, to=[KIM, "lee@example.net"], text="Hello")
    assert len(kit.list_messages()) == 1


def test_no_mail_crosses_a_reset(kit, mail):
    """Neither a message in transit nor its bounce reaches the next test."""
    for _ in range(5):
        for recipient in (SHOP, "kim@bounce.test", "kim@defer.test", KIM):
            mail.send(SHOP, to=recipient, text="Hello")
        kit.reset()
        mail.create_account(SHOP)
        assert kit.list_messages() == []
        assert list_subjects(mail, SHOP) == []


def test_the_same_message_can_be_seeded_after_a_reset(kit, mail):
    """A delivery over LMTP is not mistaken for a retry of that in the previous test."""
    date = datetime.now(UTC).strftime("%a, %d %b %Y %H:%M:%S +0000")
    raw = f"Date: {date}\r\nMessage-ID: <1@example.net>\r\nSubject: Seed\r\n\r\nHello\r\n"
    host, port = kit.addresses["lmtp"].split(":")
    for _ in range(2):
        with smtplib.LMTP(host, int(port), "localhost", timeout=60) as lmtp:
            lmtp.sendmail(KIM, [SHOP], raw)
        kit.list_messages()  # The client's session does not include the write of another client.
        assert list_subjects(mail, SHOP) == ["Seed"]
        kit.reset()
        mail.create_account(SHOP)


def test_a_reset_clears_the_login_throttle(kit, mail):
    """The wrong passwords of one test do not lock out the next one."""
    names = [f"nobody{number}@example.org" for number in range(70)]

    def try_login(name):
        with pytest.raises((errors.LoginFailedError, errors.RateLimitedError)) as caught:
            mail.log_in(name, "wrong", client_address="192.0.2.1", deadline_s=120)
        return caught.type

    with ThreadPoolExecutor(len(names)) as executor:
        list(executor.map(try_login, names))
    assert try_login(ANNA) is errors.RateLimitedError
    kit.reset()
    mail.provision_account(ANNA, PASSWORD)
    assert mail.log_in(ANNA, PASSWORD, client_address="192.0.2.1").user.principal.account_id == ANNA
    with log_in(kit.addresses["imap"], ANNA, PASSWORD) as imap:
        assert imap.select()[0] == "OK"


@pytest.mark.parametrize("fault", ["kill", "freeze"])
def test_a_service_survives_consecutive_failovers(kit, mail, fault):
    """A fault hits the leader, and after a recovery the cluster survives the loss of another."""
    for count in (1, 2):
        node = getattr(kit, fault)()
        if fault == "kill":
            assert not psutil.pid_exists(get_pid(kit, node))
        else:
            process = psutil.Process(get_pid(kit, node))
            block_until(partial(is_frozen, process), 60, poll_s=0.01)
        mail.send(SHOP, to=KIM, text="Hello")
        assert len(kit.list_messages()) == count
        kit.recover()
        assert not is_frozen(psutil.Process(get_pid(kit, node)))


def test_a_reset_ends_an_outage(kit, mail):
    """Without a majority, calls fail and there is no leader to kill, until the next reset."""
    assert kit.kill(1) == 1
    assert kit.freeze(2) == 2
    with pytest.raises((errors.UnavailableError, errors.TimedOutError)):
        mail.create_account(ANNA, deadline_s=1)
    with pytest.raises(KitError, match="a majority of the nodes is not running"):
        kit.kill()
    with pytest.raises(KitError, match="node 2 is already frozen"):
        kit.kill(2)
    with pytest.raises(KitError, match=r"timed out after 0\.5 s: the cluster"):
        kit.list_messages(timeout_s=0.5)
    kit.reset()
    assert mail.create_account(SHOP).account_id == SHOP


@pytest.mark.parametrize(
    ("call", "message"),
    [
        (lambda kit: kit.kill(4), "there is no node '4': name one of these: 1, 2, 3, leader"),
        (lambda kit: kit.list_messages(1, timeout_s=0.1), "has accepted 0 of 1 messages"),
        (lambda kit: kit.list_messages(-1), "count must be an integer from 0 to 10000, not '-1'"),
        (lambda kit: kit.list_messages("x"), "count must be an integer"),
        (lambda kit: kit.list_messages(timeout_s=61), "timeout_s must be .* at most 60, not '61'"),
        (lambda kit: kit.list_messages(timeout_s="nan"), "timeout_s must be"),
        (lambda kit: KitClient(kit.addresses["url"][:-1]), "has no request GET"),
        (lambda kit: KitClient(kit.server), "is not the URL of a test kit"),
    ],
)
def test_a_bad_request_names_its_cause(kit, call, message):
    """A mistake in a test gets an error that explains it."""
    with pytest.raises(KitError, match=message):
        call(kit)


def test_a_misspelled_parameter_is_refused(kit):
    """A test in another language cannot believe that a filter was applied."""
    url = urlsplit(kit.addresses["url"])
    with closing(HTTPConnection(url.netloc, timeout=60)) as connection:
        connection.request("GET", f"{url.path}/messages?to=kim")
        response = connection.getresponse()
        assert response.status == 400
        assert "unknown parameter 'to'" in json.load(response)["error"]


def test_all_ports_are_on_loopback(kit, monkeypatch):
    """No other machine can reach the kit or one of its servers."""
    # psutil needs this function, which pysyncobj replaces by one that works only on Windows.
    monkeypatch.setattr("socket.inet_ntop", _socket.inet_ntop)
    parent = psutil.Process(runfile.read(kit.certs.parent).pid)
    processes = [parent, *parent.children(recursive=True)]
    sockets = [each for process in processes for each in process.net_connections("tcp")]
    hosts = {each.laddr.ip for each in sockets if each.status == psutil.CONN_LISTEN}
    assert {each.removeprefix("::ffff:") for each in hosts} == {"127.0.0.1"}
