"""What a delegate's watch reports, for each kind of change and each scope of rights."""

import pytest

from mailraft.internal.v1 import record_pb2
from mailraft.node.mailstore.queries import changes, queries
from mailraft.node.services.rights.grantees import list_grantee_ids
from mailraft.node.services.rights.watches import WatchFilter
from mailraft.wire import tokens
from shared_account import PUBLIC, make_grant, make_principal
from site_builder import InProcessSite

OWNER = "ann@example.org"
KINDS = {
    record_pb2.OBJECT_KIND_ACCOUNT: "account",
    record_pb2.OBJECT_KIND_MAILBOX: "mailbox",
    record_pb2.OBJECT_KIND_MESSAGE: "message",
    changes.THREAD: "thread",
}
# Each principal is named after its rights, which it has in the mailbox Work or in the account.
PRINCIPALS = ("work-l", "work-lr", "account-l", "account-lr")


class Watches:
    """One subscription for each principal, in an account with the mailboxes Work and Private."""

    def __init__(self, site):
        self.mail = site.connect()
        self._node = site.running[1]
        self.ids = {}
        self._filters = {}
        self._since = 0

    @property
    def view(self):
        return self._node.replica_for_account(OWNER).view

    async def start(self):
        await self.mail.create_account(OWNER)
        for name in ("Work", "Private"):
            self.ids[name] = (await self.mail.create_mailbox(OWNER, name)).id
        for name in PRINCIPALS:
            await self.grant(name, name.partition("-")[2])
        self._since = queries.get_account(self.view, OWNER).modseq
        self.reconnect()

    async def grant(self, name, letters):
        mailbox_id = self.ids["Work"] if name.startswith("work") else ""
        await self.mail.set_rights(OWNER, [make_grant(mailbox_id, letters, name)])

    def reconnect(self):
        """Subscribe again, and resume after the last report."""
        for name in PRINCIPALS:
            grantee_ids = list_grantee_ids(make_principal(name), OWNER)
            self._filters[name] = WatchFilter(self.view, OWNER, grantee_ids)

    def report(self):
        """Return the kinds and the mailboxes that each principal is told of, as a text."""
        summary = changes.summarize_changes(self.view, OWNER, changes.ChangePosition(self._since))
        names = {tokens.parse_mailbox_id(value): key for key, value in self.ids.items()}
        reports = []
        for watch_filter in self._filters.values():
            visible = watch_filter.apply(self.view, summary, self._since)
            kinds = sorted(KINDS[each] for each in visible.kinds)
            reports.append(" ".join([*kinds, *(names[each] for each in visible.mailboxes)]))
        self._since = summary.modseq
        return reports


@pytest.fixture
async def watches(tmp_path):
    """Yield the subscriptions, which have reported everything so far."""
    async with InProcessSite(tmp_path) as site:
        created = Watches(site)
        await created.start()
        yield created


async def test_each_change_reaches_only_those_who_can_see_it(watches):
    """The reports are in the order of PRINCIPALS."""
    mail, ids = watches.mail, watches.ids
    await mail.append(OWNER, [PUBLIC], ids["Work"])
    assert watches.report() == ["", "mailbox message Work", "", "mailbox message thread Work"]
    await mail.append(OWNER, [PUBLIC], ids["Private"])
    assert watches.report() == ["", "", "", "mailbox message thread Private"]
    await mail.update_mailbox(OWNER, ids["Work"], name="Office")
    assert watches.report() == ["mailbox", "mailbox Work", "mailbox", "mailbox Work"]
    await mail.update_mailbox(OWNER, ids["Private"], name="Home")
    assert watches.report() == ["", "", "mailbox", "mailbox Private"]
    await mail.update_account(OWNER, max_messages=9)
    assert watches.report() == ["", "", "", ""]
    await watches.grant("account-l", "lk")
    assert watches.report() == ["", "", "account mailbox", ""]
    await mail.delete_mailbox(OWNER, ids["Private"], force=True)
    assert watches.report()[:3] == ["", "", "mailbox"]
    await mail.append(OWNER, [PUBLIC], ids["Work"])
    assert watches.report()[2] == ""


async def test_a_resumed_watch_reports_what_it_cannot_rule_out(watches):
    """It knows neither the earlier rights nor the earlier number of mailboxes."""
    await watches.mail.delete_mailbox(OWNER, watches.ids["Private"])
    watches.reconnect()
    assert watches.report()[2].endswith("mailbox")
    await watches.mail.append(OWNER, [PUBLIC], watches.ids["Work"])
    watches.reconnect()
    assert watches.report()[:3] == ["", "mailbox message Work", "mailbox"]
    await watches.grant("account-l", "lk")
    watches.reconnect()
    assert watches.report() == ["account mailbox"] * 4


async def test_too_many_changes_name_no_mailbox(watches, monkeypatch):
    """Each delegate must then read again whatever it can see."""
    monkeypatch.setattr(changes, "SUMMARY_ROWS_MAX", 0)
    await watches.mail.append(OWNER, [PUBLIC], watches.ids["Private"])
    assert watches.report() == [*["mailbox message"] * 3, "mailbox message thread"]
    await watches.mail.append(OWNER, [PUBLIC], watches.ids["Private"])
    watches.reconnect()
    assert all(each.startswith("account mailbox message") for each in watches.report())
