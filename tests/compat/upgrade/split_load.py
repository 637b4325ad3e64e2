"""Uses the clients and the gateway of a release until a line arrives, and then checks all mail.

It runs under the interpreter of that release, so it imports nothing from the tests.
"""

import asyncio
import imaplib
import smtplib
import sys

from mailraft.client import AsyncClient, Client, Consistency

ACCOUNTS = [f"user{number}@example.org" for number in range(8)]
PASSWORD = "correct horse"  # noqa: S105 - a test account
TIMEOUT_S = 60


def begin_idle(address, account):
    """Return an IMAP connection that waits for new mail in the INBOX."""
    host, port = address.split(":")
    imap = imaplib.IMAP4(host, int(port), timeout=TIMEOUT_S)
    imap.login(account, PASSWORD)
    imap.select()
    imap.send(b"idle IDLE\r\n")
    assert imap.readline().startswith(b"+")
    return imap


def check_idle(imap, sent):
    """Assert that IDLE has announced the last message, and that each message was stored once."""
    while (line := imap.readline()) != b"* %d EXISTS\r\n" % len(sent):
        assert line, "the gateway closed the connection"
    imap.send(b"DONE\r\n")
    while not (line := imap.readline()).startswith(b"idle OK"):
        assert line.startswith(b"*"), line
    _, parts = imap.fetch("1:*", "BODY.PEEK[TEXT]")
    assert [each[1] for each in parts if isinstance(each, tuple)] == sent
    imap.logout()


def deliver_by_lmtp(address, raw):
    """Deliver a message to all accounts, and assert that none is deferred or bounced."""
    host, port = address.split(":")
    with smtplib.LMTP(host, int(port), "localhost", timeout=TIMEOUT_S) as lmtp:
        assert not lmtp.sendmail("sender@example.org", ACCOUNTS, raw)
        assert {lmtp.getreply()[0] for _ in ACCOUNTS[1:]} == {250}


async def main(router, certs, imap_address, lmtp_address):
    """Deliver by each route in turn, without any retry of its own."""
    sent, options = [], {"certs": certs, "deadline_s": TIMEOUT_S}

    def make_message():
        sent.append(b"%d\r\n" % len(sent))
        return b"Subject: split\r\n\r\n" + sent[-1]

    sessions = [begin_idle(imap_address, each) for each in ACCOUNTS]
    with Client(router, **options) as blocking, Client(router, **options) as stale:
        async with (
            AsyncClient(router, **options) as direct,
            AsyncClient(router, direct=False, **options) as routed,
        ):
            stale.get_account(ACCOUNTS[0])
            print("ready", flush=True)
            stop = asyncio.create_task(asyncio.to_thread(sys.stdin.readline))
            is_last = False
            while not is_last:
                is_last = stop.done()
                for client in (direct, routed):
                    (await client.deliver(make_message(), to=ACCOUNTS)).raise_for_failures()
                blocking.deliver(make_message(), to=ACCOUNTS).raise_for_failures()
                deliver_by_lmtp(lmtp_address, make_message())
                for each in ACCOUNTS:
                    account = await direct.get_account(each, consistency=Consistency.LINEARIZABLE)
                    assert account.usage.messages == len(sent), (account, len(sent))
                await asyncio.sleep(0.2)
            for client in (direct, routed):
                assert (
                    sorted([each.account_id async for each in client.list_accounts()]) == ACCOUNTS
                )
        assert sorted(each.account_id for each in stale.list_accounts()) == ACCOUNTS
    for each in sessions:
        check_idle(each, sent)
    print(f"{len(sent)} messages reached each of {len(ACCOUNTS)} accounts")


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
