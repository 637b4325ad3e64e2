"""What the users and the operators of a site do, with new names each time.

Whatever a round creates is removed by a later one, or is left to expire, so the population stays
constant. A new kind of data is covered as soon as a round uses it.
"""

from __future__ import annotations

import asyncio
import imaplib
import shutil
import smtplib
import zlib
from datetime import timedelta
from functools import partial
from random import Random

from tests.system.ageing.aged_site import DEADLINE_S, AgedSite, CommandError
from tests.system.ageing.simulated_time import DAY_S

from jmap_site import PASSWORD, JmapTestClient
from mailraft.client import PutDocument
from mailraft.cluster.ops.certs import authority
from mailraft.cluster.ops.operator import AdminClient
from mailraft.wire.server.access import Role
from push_service import PushDevice
from waiting import wait_until

DOMAIN = "example.org"
ANNA = f"anna@{DOMAIN}"  # She stays for all the years.
STAFF = f"staff@{DOMAIN}"
BODY_BYTES = 20_000
SERVICE_ACCOUNTS = 3
CERTIFICATE_DAYS = 90
SCRIPT = """require ["vacation", "copy", "duplicate"];
if duplicate {{ discard; stop; }}
redirect :copy "home-{tag}@remote.test";
vacation :days 7 "Away.";
"""


def format_tag(number: int) -> str:
    """Return the text that is in every name and every mail of one round, and nowhere else."""
    # Without a common part, no compression replaces it with a reference to another tag.
    return f"{zlib.crc32(b'%d' % number):08x}{number % 10}{zlib.crc32(b'x%d' % number):08x}"


class Churn:
    """The rounds of a site. Most of what a round creates is removed `lifetime` rounds later."""

    def __init__(self, site: AgedSite, lifetime: int, seed: int) -> None:
        self._site = site
        self._lifetime = lifetime
        self._rng = Random(seed)
        self._token = ""
        self.pushes = 0
        self.relayed = 0

    async def begin(self) -> None:
        """Create what stays for all the years."""
        run = self._site.run
        await run(f"domain add {DOMAIN}")
        await run(f"account create {ANNA} --default-mailboxes --password-stdin", PASSWORD)
        await run(f"group create {STAFF} --member {ANNA}")
        await run("cold enable --after 20d")
        self._token = (await run("token create billing")).strip()
        await self._site.mail.update_suppression_list(ANNA, enabled=True)

    async def run_round(self, number: int) -> None:
        """Create the things of a round, and remove those of an earlier one."""
        tag = format_tag(number)
        await self._hire(tag)
        await asyncio.gather(self._subscribe(ANNA), self._subscribe(f"user-{tag}@{DOMAIN}"))
        await asyncio.to_thread(self._deliver, tag)
        await asyncio.to_thread(self._file_mail, tag)
        await self._use_api(tag)
        if number >= self._lifetime:
            old_tag = format_tag(number - self._lifetime)
            await self._dismiss(old_tag)
            await asyncio.to_thread(self._delete_mail, old_tag)
        self._empty_outside_services()

    async def administer(self, number: int) -> None:
        """Do what is too slow for every round."""
        run = self._site.run
        tag = format_tag(number)
        domain = f"{tag}.example"
        await run(f"domain add {domain}")
        await run(f"account create old@{domain}")
        await run(f"admin add old@{domain} --domain {domain}")
        await run(f"token create token-{tag} --domain {domain}")
        await run(f"account rename old@{domain} new@{domain} --drop-old-address --yes")
        await run(f"account delete new@{domain} --yes")
        await run(f"token revoke token-{tag}")
        await run(f"domain remove {domain} --yes")
        await self._revoke_certificate(f"service-{number}")

    async def replace_node(self, *, is_lost: bool) -> None:
        """Replace the oldest node but the first, after a failure or in good order."""
        cluster = self._site.cluster
        old = sorted(cluster.nodes)[1]
        await cluster.grow(deadline_s=DEADLINE_S)
        await cluster.wait_ready(DEADLINE_S)
        if is_lost:
            cluster.kill(old)
            removal = f"node remove n{old} --force --yes"
            await wait_until(partial(self._is_accepted, removal), DEADLINE_S, poll_s=1)
            await self._site.run(removal)
        else:
            await self._site.run(f"node decommission n{old}")
            cluster.kill(old)
        cluster.forget(old)
        shutil.rmtree(cluster.data_folder(old).parent)
        async with AdminClient(cluster.address_of(1), cluster.credentials()) as operator:
            cluster.map = await operator.map()
        await cluster.wait_ready(DEADLINE_S)

    async def _is_accepted(self, line: str) -> bool:
        try:
            await self._site.run(f"{line} --dry-run")
        except CommandError:
            return False
        return True

    async def _hire(self, tag: str) -> None:
        run = self._site.run
        user = f"user-{tag}@{DOMAIN}"
        await self._provision("POST", "accounts", tag, id=user, password=PASSWORD)
        await self._provision(
            "POST", "aliases", tag, name=f"to-{tag}@{DOMAIN}", targets=[user, ANNA]
        )
        await run(f"account password {ANNA} --name phone-{tag} --password-stdin", f"secret {tag}")
        await run(f"sieve put {user} rules-{tag} - --activate", SCRIPT.format(tag=tag))
        await run(f"share grant {ANNA} {user}")
        await run(f"share grant {user} {ANNA}")
        await run(f"share create team-{tag}@{DOMAIN} --member {ANNA} --member {user}")
        await run(f"group add {STAFF} {user}")
        await run(f"group create group-{tag}@{DOMAIN} --member {ANNA} --member {user}")
        await run(f"share grant {ANNA} group:group-{tag}@{DOMAIN}")

    async def _dismiss(self, tag: str) -> None:
        mail = self._site.mail
        await self._provision("DELETE", f"aliases/to-{tag}@{DOMAIN}", tag)
        await self._provision("DELETE", f"accounts/user-{tag}@{DOMAIN}", tag)
        await self._site.run(f"group delete group-{tag}@{DOMAIN} --yes")
        # A service deletes without the cleanup that the commands for admins do.
        await mail.delete_account(f"team-{tag}@{DOMAIN}", force=True)
        await mail.delete_password(ANNA, f"phone-{tag}")
        await mail.update_suppression_list(ANNA, remove=[f"blocked-{tag}@remote.test"])

    async def _provision(self, method: str, path: str, tag: str, **fields: object) -> None:
        url = f"{self._site.cluster.web_url}/api/v1/{path}"
        key = f"{method}-{path.partition('/')[0]}-{tag}"
        headers = {"Authorization": f"Bearer {self._token}", "Idempotency-Key": key}
        request = self._site.http.request(method, url, json=fields or None, headers=headers)
        async with request as response:
            assert response.ok, f"{method} {path}: {await response.text()}"

    async def _subscribe(self, account: str) -> None:
        """Register a new device, which never unsubscribes."""
        url = f"http://{self._site.cluster.jmap_address}"
        user = JmapTestClient(self._site.http, url, account)
        await user.connect()
        device = PushDevice(self._site.push_service)
        created = await user.create("PushSubscription", device.describe())
        assert "id" in created, created
        verification = await asyncio.wait_for(device.receive(), DEADLINE_S)
        patch = {"verificationCode": verification["verificationCode"]}
        assert await user.update("PushSubscription", created["id"], patch) == "ok"
        await user.call("Email/query", sort=[{"property": "subject"}])

    def _compose(self, tag: str, sender: str, recipient: str) -> bytes:
        header = (
            f"From: {sender}\r\nTo: {recipient}\r\nSubject: subject-{tag}\r\n"
            f"Message-ID: <{self._rng.getrandbits(64):016x}-{tag}@remote.test>\r\n"
        )
        lines = [self._rng.randbytes(30).hex(" ", 5) for _ in range(BODY_BYTES // 60)]
        return "\r\n".join([header, f"body-{tag}", *lines, ""]).encode()

    def _deliver(self, tag: str) -> None:
        host, port = self._site.cluster.lmtp_address.split(":")
        sender = f"sender-{tag}@remote.test"
        with smtplib.LMTP(host, int(port), "localhost", timeout=DEADLINE_S) as lmtp:
            for recipient in (f"to-{tag}@{DOMAIN}", f"user-{tag}@{DOMAIN}", f"team-{tag}@{DOMAIN}"):
                lmtp.sendmail(sender, [recipient], self._compose(tag, sender, recipient))
            lmtp.mail(sender)
            code, _ = lmtp.rcpt(f"unknown-{tag}@{DOMAIN}")
            assert code == 550

    def _log_in(self) -> imaplib.IMAP4:
        host, port = self._site.cluster.imap_address.split(":")
        imap = imaplib.IMAP4(host, int(port), timeout=DEADLINE_S)
        imap.login(ANNA, PASSWORD)
        return imap

    def _file_mail(self, tag: str) -> None:
        with self._log_in() as imap:
            _check(imap.create(f"Folder-{tag}"))
            _check(imap.subscribe(f"Folder-{tag}"))
            _check(imap.select("INBOX"))
            [uids] = _check(imap.uid("SEARCH", "BODY", f"body-{tag}"))
            uid = uids.decode()
            _check(imap.uid("STORE", uid, "+FLAGS", f"(Label-{tag})"))
            _check(imap.uid("COPY", uid, f"Folder-{tag}"))
            _check(imap.list())

    def _delete_mail(self, tag: str) -> None:
        with self._log_in() as imap:
            _check(imap.unsubscribe(f"Folder-{tag}"))
            _check(imap.delete(f"Folder-{tag}"))
            for mailbox in ("INBOX", "Sent"):
                _check(imap.select(mailbox))
                [uids] = _check(imap.uid("SEARCH", "SUBJECT", f"subject-{tag}"))
                uid = uids.decode()
                [(_, content), *_] = _check(imap.uid("FETCH", uid, "BODY[]"))
                assert f"body-{tag}".encode() in content
                _check(imap.uid("STORE", uid, "+FLAGS", r"(\Deleted)"))
                _check(imap.expunge())

    async def _use_api(self, tag: str) -> None:
        mail = self._site.mail
        recipient = f"customer-{tag}@remote.test"
        await mail.send(ANNA, self._compose(tag, ANNA, recipient), labels={"order": tag})
        await mail.update_suppression_list(ANNA, add=[f"blocked-{tag}@remote.test"])
        await mail.upload(ANNA, f"upload-{tag}".encode())
        end_ms = round(1000 * (self._site.clock.time() + 10 * DAY_S))
        await mail.write_documents(ANNA, [PutDocument(f"notes/{tag}", expire_time_ms=end_ms)])
        for number in range(SERVICE_ACCOUNTS):
            ticket = f"ticket-{number}-{tag}"
            await mail.create_account(ticket)
            await mail.deliver(self._compose(tag, recipient, ANNA), to=[ticket])
            await mail.delete_account(ticket, force=True)

    async def _revoke_certificate(self, name: str) -> None:
        certs = self._site.cluster.certs_folder
        # A certificate begins at the real time, and must end in simulated time.
        lifetime = timedelta(days=self._site.clock.days + CERTIFICATE_DAYS)
        authority.issue(certs, name, Role.SERVICE, lasts=lifetime)
        await self._site.run(f"account list --certs {certs}/{name}.pem")
        await self._site.run(f"certs revoke {name} --dir {certs}")
        for path in certs.glob(f"{name}.*"):
            path.unlink()

    def _empty_outside_services(self) -> None:
        site = self._site
        self.relayed += len(site.relay.messages)
        self.pushes += sum(each.qsize() for each in site.push_service.received.values())
        site.relay.messages.clear()
        site.relay.commands.clear()
        site.push_service.received.clear()
        site.bucket.requests.clear()


def _check(response: tuple[str, list]) -> list:
    status, data = response
    assert status == "OK", response
    return data
