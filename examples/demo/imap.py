"""Reads the demo's messages over IMAP with imaplib, as a mail client would."""

from __future__ import annotations

import asyncio
import hashlib
import imaplib
import re
import secrets
import ssl
from collections.abc import Sequence

from examples.demo.delivery import DeliveryLog
from examples.demo.readback import ReadBackResult, compare
from examples.demo.replica import BodyDigest
from mailraft.cluster.control.topology.addresses import split_address
from mailraft.cluster.errors import ClusterError
from mailraft.cluster.local.cluster import LocalCluster
from mailraft.passwords import hashes as passwords

DEADLINE_S = 60.0
_EMAIL_ID = re.compile(r"EMAILID \((\S+)\)")


async def read_over_imap(
    cluster: LocalCluster, accounts: Sequence[str], ledger: DeliveryLog
) -> ReadBackResult:
    """Fetch the INBOX of each account over IMAP, and compare it with the deliveries."""
    password, comparison = secrets.token_urlsafe(), ReadBackResult()
    hashed = passwords.hash_password(password)
    async with cluster.client(deadline_s=DEADLINE_S) as client:
        await asyncio.gather(*(client.set_password(each, hashed) for each in accounts))
    inboxes = await asyncio.gather(
        *(asyncio.to_thread(_fetch_inbox, cluster, each, password) for each in accounts)
    )
    expected = ledger.convert_for_imap()
    for account, messages in zip(accounts, inboxes, strict=True):
        compare(
            "IMAP", account, [each for each, _ in messages], dict(messages), expected, comparison
        )
    return comparison


def _fetch_inbox(
    cluster: LocalCluster, account: str, password: str
) -> list[tuple[str, BodyDigest]]:
    try:
        with imaplib.IMAP4(*split_address(cluster.imap_address), timeout=DEADLINE_S) as imap:
            imap.starttls(ssl.create_default_context(cafile=f"{cluster.certs_folder}/ca.pem"))
            imap.login(account, password)
            imap.select("INBOX")
            _, responses = imap.fetch("1:*", "(EMAILID BODY.PEEK[])")
    except (OSError, imaplib.IMAP4.error) as error:
        raise ClusterError(f"cannot read {account} over IMAP: {error}") from error
    return [
        (_EMAIL_ID.findall(line.decode())[0], BodyDigest(len(raw), hashlib.sha256(raw).digest()))
        for line, raw in (each for each in responses if isinstance(each, tuple))
    ]
