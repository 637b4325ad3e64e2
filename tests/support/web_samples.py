"""Sample accounts and status reports for the tests and the screenshots of the web pages."""

import base64
from dataclasses import replace

from mailraft.accounts.administration.accounts import create_team
from mailraft.accounts.administration.context import AdminContext
from mailraft.accounts.administration.groups import create_group
from mailraft.accounts.queue.entries import EntryRef, QueueEntry, now_ms
from mailraft.accounts.scripts.store import AccountScripts
from mailraft.accounts.shares.grants import AccessList
from mailraft.accounts.shares.policy import SharingPolicy
from mailraft.accounts.special_use import DEFAULT_MAILBOXES
from mailraft.client import PutDocument
from mailraft.web import status
from mailraft.web.pages.formats import build_url
from web_site import PASSWORD, hash_password

BODY = "This body is confidential."
# No page has an element `i`, so one that appears comes from this text.
MARKUP = "\"'><i>&amp;{{7*7}}"
ODD_USER = f"{MARKUP}\r\n{'w' * 90}@odd.example"
ODD_ALIAS = f"{MARKUP}\n@odd.example"
ODD_OWNER = "owner@odd.example"
USER_PAGES = tuple(
    f"/account/{each}"
    for each in (
        "overview",
        "client",
        "out-of-office",
        "forwarding",
        "shares",
        "deleted",
        "emptying",
        "password",
        "devices",
    )
)
ADMIN_PAGES = (
    "/admin/status",
    "/admin/queue",
    "/admin/accounts/import",
    *(
        f"/admin/{each}{end}"
        for each in ("domains", "accounts", "aliases", "teams", "groups", "admins")
        for end in ("", "/new")
    ),
)
# Each of these pages shows one object, so the browser tests reach them by their links.
DETAIL_PAGES = (
    "/admin/domains/edit",
    "/admin/domains/remove",
    "/admin/admins/edit",
    "/admin/groups/edit",
    "/admin/teams/deleted",
    "/account/shares/edit",
    "/admin/accounts/out-of-office",
    "/admin/accounts/shares",
    "/admin/accounts/shares/edit",
)
ODD_USER_PAGES = ("/account/overview", "/account/shares", "/account/deleted", "/account/devices")
ODD_ADMIN_PAGES = (
    "/admin/accounts?search=odd.example",
    "/admin/aliases?search=odd.example",
    "/admin/queue",
    build_url("/admin/accounts/edit", name=ODD_USER),
    build_url("/admin/accounts/delete", name=ODD_USER),
    build_url("/admin/aliases/edit", name=ODD_ALIAS),
)


def make_message(subject, size_bytes=0, sender="Lena Fischer"):
    """Return a message of about this size, whose subject may contain any character."""

    def encode(text):
        return f"=?utf-8?b?{base64.b64encode(text.encode()).decode()}?="

    body = f"{BODY}\r\n" * (1 + size_bytes // (len(BODY) + 2))
    header = f"From: {encode(sender)} <lena@example.net>\r\nSubject: {encode(subject)}\r\n"
    return f"{header}\r\n{body}".encode()


async def add_user(store, name, **limits):
    """Create an account with a password and the usual mailboxes."""
    account = await store.create_account(name, **limits)
    await store.set_password(name, hash_password(PASSWORD))
    for role, mailbox in DEFAULT_MAILBOXES.items():
        await store.create_mailbox(name, mailbox, role=role)
    return account


async def add_deleted_mail(store, name, subjects, folder=""):
    """Delete new messages from the INBOX, or together with a new mailbox. Returns their ids."""
    mailbox = await (
        store.create_mailbox(name, folder) if folder else store.find_mailbox(name, "INBOX")
    )
    appended = await store.append(name, [make_message(each) for each in subjects], mailbox.id)
    ids = [each.message_id for each in appended]
    if folder:
        await store.delete_mailbox(name, mailbox.id, force=True)
    else:
        await store.expunge_messages(name, ids)
    return ids


async def add_queued_mail(store, name, error="451 4.3.0 Try again later", **attributes):
    """Queue a deferred redirect with the id `1`, which no gateway attempts within an hour."""
    attributes = {"action": "redirect", "recipient": "lena@example.net", **attributes}
    entry = QueueEntry(now_ms() - 600_000, "1", attributes, attempts=3, last_error=error)
    document = PutDocument(
        EntryRef(name, "", "smtp", "1").name, entry.encode(), due_time_ms=now_ms() + 3_600_000
    )
    await store.write_documents(name, [document])


async def add_company(store, domain="example.com"):
    """Create the accounts of a domain, of which anna has something on every page."""
    anna = f"anna@{domain}"
    ben = f"ben@{domain}"
    for name, percent in {"anna": 38, "ben": 84, "chiara": 12, "david": 97, "emeka": 55}.items():
        await add_user(store, f"{name}@{domain}", max_bytes=5 << 20)
        await store.append(f"{name}@{domain}", [make_message("Report", 52_000)] * percent)
    await store.disable_account(f"emeka@{domain}")
    projects = await store.create_mailbox(anna, "Projects")
    await store.append(anna, [make_message("Plan", 52_000)] * 14, projects.id)
    await store.set_password(anna, hash_password("device password"), name="Work phone")
    await add_deleted_mail(store, anna, ["Invoice 2041", "Invoice 2042"], "Invoices")
    await add_deleted_mail(store, anna, ["Your tickets to Lisbon", "Re: Draft of the contract"])
    await add_queued_mail(store, ben)
    await store.set_alias(f"sales@{domain}", [anna, ben])
    await create_team(AdminContext.for_operator(store), f"info@{domain}", [anna, ben])
    incarnation = (await store.get_account(anna)).incarnation
    await AccessList(store, anna, incarnation, SharingPolicy()).change(projects.id, ben, "lr")
    await create_group(AdminContext.for_operator(store), f"staff@{domain}", [anna, ben])
    owner = await store.get_account(f"chiara@{domain}")
    access_list = AccessList(store, owner.account_id, owner.incarnation, SharingPolicy())
    await access_list.change("", "group:staff", "lr")
    await add_deleted_mail(store, f"info@{domain}", ["Order 7730"])
    script = f'if header :contains "subject" "Invoice" {{ redirect "david@{domain}"; }}'
    await AccountScripts(store, anna).put("roundcube", script.encode(), activate=True)


async def add_odd_names(store):
    """Store markup, quotes, line breaks and long words wherever users can choose a text."""
    long_text = MARKUP + "w" * 120
    owner = await add_user(store, ODD_OWNER)
    await store.create_account(ODD_USER)
    await store.set_alias(ODD_ALIAS, [f"</textarea>{long_text}@odd.example"])
    await store.set_password(ODD_OWNER, hash_password("device password"), name=long_text)
    folder = await store.create_mailbox(ODD_OWNER, long_text)
    await store.append(ODD_OWNER, [make_message("Kept")], folder.id)
    await add_deleted_mail(store, ODD_OWNER, [f"{MARKUP}\r\n{long_text}", ""], MARKUP)
    await add_queued_mail(store, ODD_USER, long_text, recipient=MARKUP)
    await AccessList(store, ODD_OWNER, owner.incarnation, SharingPolicy()).change(
        folder.id, "anyone", "lr"
    )


def build_report(node_count, shard_count):
    """Return the status of a cluster with one node per host, whose last node is down."""
    names, health = [f"n{each + 1}" for each in range(node_count)], status.OverallHealth
    dead, shards, by_node = names[-1], [], {name: [] for name in names}
    for number in range(shard_count):
        holders = sorted(
            (names[(number + each) % node_count] for each in range(3)), key=dead.__eq__
        )
        replicas = tuple(
            status.ReplicaSummary(f"s{number + 1}", each, each == holders[0], each != dead)
            for each in holders
        )
        state = health.DEGRADED if dead in holders else health.OK
        shards.append(status.ShardSummary(f"s{number + 1}", state, 20 << 30, replicas))
        for each in replicas:
            by_node[each.node].append(each)
    disk = status.DiskSummary(2 << 40, 1 << 40)
    nodes = [
        status.NodeSummary(
            each,
            f"{each}.example.com:7400",
            "0.6.0",
            "active",
            True,
            False,
            disk,
            tuple(by_node[each]),
        )
        for each in names
    ]
    nodes[-1] = replace(nodes[-1], is_reachable=False, disk=None)
    hosts = tuple(status.HostSummary(f"{each.name}.example.com", "", (each,)) for each in nodes)
    runbook = status.AlarmRunbook("Start the node again.", ("mailraft doctor",), "docs/doctor.md")
    alarm = status.AlarmSummary("node-silent", False, f"node {dead} does not respond", runbook)
    zones = (status.ZoneRow("east", "0.0 s", False), status.ZoneRow("west", "unknown", True))
    return status.StatusReport(
        health.DEGRADED, now_ms(), hosts, tuple(shards), (alarm,), now_ms() - 9_000_000, zones
    )
