"""Checks LMTP's cached recipients against a model, while one process changes the directory.

Two gateways deliver to three shards. Each step makes one change, during which mail may be
delivered, and then sends mail to every address through both gateways. A message must be handled as
the model prescribes for a state that existed during its transaction, so mail that follows a change
has exactly one correct outcome. MAILRAFT_SIM_SEEDS and MAILRAFT_SIM_SEED0 select more histories.
"""

from __future__ import annotations

import asyncio
import copy
import itertools
import os
import random
from collections import Counter, defaultdict
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass, field, replace
from typing import NamedTuple

import pytest

from filtered_mail import make_message, run_filtering_gateway
from mailraft.accounts.addresses.directory import with_forwarding
from mailraft.accounts.domains.records import DomainRecord
from mailraft.accounts.domains.store import DomainStore
from mailraft.accounts.renaming.account import rename_account
from mailraft.accounts.scripts.store import AccountScripts
from mailraft.client import Consistency, MessageView
from mailraft.node.mailstore.queries import queries
from mailraft.node.services.writing import recipient_preconditions
from three_nodes import ThreeNodes, wait_until

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

SEEDS = int(os.environ.get("MAILRAFT_SIM_SEEDS", "2"))
SEED0 = int(os.environ.get("MAILRAFT_SIM_SEED0", "0"))
# A name leaves a pointer behind, which keeps its address out of the cache, so users are replaced.
USERS = 12
STEPS_PER_USER = 6
LOCAL = "example.org"
OTHER = "other.test"
DELIVERED = "250 2.0.0"
SUSPENDED = "450 4.2.1"
CHANGED = "451 4.2.0"
FULL = "452 4.2.2"
UNKNOWN = "550 5.1.1"
# A rename freezes its account, and an overloaded machine can defer any message.
UNAVAILABLE = {"451 4.3.0", "451 4.3.2"}
CURRENT = Consistency.LINEARIZABLE


class ModelViolationError(AssertionError):
    """The gateways have done something that no state of the model allows."""


@dataclass
class ModelAccount:
    """An account. Its `owner` survives a rename, and differs after a deletion."""

    owner: int
    mailbox: str = "INBOX"
    is_full: bool = False
    forwards_to: str = ""
    keeps_copy: bool = True


class Outcome(NamedTuple):
    """The reply code for an address, and the owner and the mailbox of each copy."""

    code: str
    copies: frozenset[tuple[int, str]] = frozenset()


@dataclass
class Directory:
    """The model: all names that concern one user, and the domains."""

    accounts: dict[str, ModelAccount] = field(default_factory=dict)
    aliases: dict[str, str] = field(default_factory=dict)
    suspended: set[str] = field(default_factory=set)
    has_alias_domain: bool = False

    def deliver(self, address: str) -> Outcome:
        """Return what becomes of a message, by the search order of virtual(5)."""
        user, domain = address.split("@")
        is_local = domain == LOCAL or self.has_alias_domain
        if domain in self.suspended or (is_local and LOCAL in self.suspended):
            return Outcome(SUSPENDED)
        keys = [address]
        if is_local:
            keys += [f"{user}@{LOCAL}", f"{user.upper()}@{LOCAL}", user]
        for key in keys:
            if key in self.accounts or key in self.aliases:
                accounts = self._expand(key)
                copies = {(each.owner, each.mailbox) for each in accounts if not each.is_full}
                is_full = any(each.is_full for each in accounts)
                return Outcome(FULL if is_full else DELIVERED, frozenset(copies))
        return Outcome(UNKNOWN)

    def _expand(self, name: str) -> list[ModelAccount]:
        if name in self.aliases:
            return self._expand(self.aliases[name])
        account = self.accounts[name]
        if not account.forwards_to:
            return [account]
        return [account] * account.keeps_copy + self._expand(account.forwards_to)


class Administrator:
    """The process that changes the store, and the model with it."""

    def __init__(self, client, rng):
        self.client = client
        self.model = Directory()
        self.states = []  # These are the states of the model since the current step began.
        self.user = ""
        self._rng = rng
        self._domains = DomainStore(client)
        self._owners = itertools.count()
        self._archive = ""

    async def begin_user(self, number):
        """Create a user with one account, and a second account as the target of aliases."""
        self.user = f"user{number}"
        self._archive = f"archive{number}@stable.test"
        self.model.accounts.clear()
        self.model.aliases.clear()
        await self._create(self._archive)
        await self._create(self._rng.choice([self.user, self.user, f"{self.user}@{LOCAL}"]))

    def choose_change(self):
        """Return a function that changes one thing, and its argument."""
        model = self.model
        user = self.user
        if model.suspended and self._rng.random() < 0.7:
            return self._toggle_suspension, min(model.suspended)
        names = [user, f"{user}@{LOCAL}", f"{user.upper()}@{LOCAL}", f"{user}@{OTHER}"]
        accounts = [each for each in names if each in model.accounts]
        unused = [each for each in names if each not in accounts and each not in model.aliases]
        # A rename refuses some sets of similar names, which the model does not describe.
        is_alone = len(unused) == len(names) - 1 and not model.suspended
        choices = {
            self._create: unused,
            self._add_alias: unused,
            self._delete_alias: sorted(model.aliases),
            self._delete: accounts,
            self._recreate: accounts,
            self._rename: accounts if is_alone else [],
            self._toggle_forwarding: accounts,
            self._toggle_script: accounts,
            self._toggle_quota: accounts,
            self._toggle_suspension: [LOCAL, OTHER],
            self._toggle_alias_domain: [OTHER],
        }
        change = self._rng.choice([each for each, arguments in choices.items() if arguments])
        return change, self._rng.choice(choices[change])

    def record_state(self):
        """Add the current state of the model to those of the step."""
        self.states.append(copy.deepcopy(self.model))

    async def _create(self, name):
        await self.client.create_account(name)
        self.model.accounts[name] = ModelAccount(next(self._owners))

    async def _delete(self, name):
        await self.client.delete_account(name, force=True)
        del self.model.accounts[name]

    async def _recreate(self, name):
        await self._delete(name)
        self.record_state()
        await self._create(name)

    async def _rename(self, name):
        new = f"moved{next(self._owners)}@stable.test"
        await rename_account(self.client, name, new, domains=[LOCAL])
        self.model.accounts[new] = self.model.accounts.pop(name)
        self.model.aliases[name] = new

    async def _add_alias(self, name):
        await self.client.set_alias(name, [self._archive])
        self.model.aliases[name] = self._archive

    async def _delete_alias(self, name):
        await self.client.delete_alias(name)
        del self.model.aliases[name]

    async def _toggle_forwarding(self, name):
        account = self.model.accounts[name]
        account.forwards_to = "" if account.forwards_to else self._archive
        account.keeps_copy = self._rng.random() < 0.5
        targets = [account.forwards_to] if account.forwards_to else []
        stored = await self.client.get_account(name, consistency=CURRENT)
        attributes = with_forwarding(stored, targets, keep_copy=account.keeps_copy)
        await self.client.update_account(
            name, attributes=attributes, keep_reserved_attributes=False
        )

    async def _toggle_script(self, name):
        account = self.model.accounts[name]
        account.mailbox = "Filed" if account.mailbox == "INBOX" else "INBOX"
        scripts = AccountScripts(self.client, name)
        if account.mailbox == "Filed":
            source = b'require ["fileinto", "mailbox"]; fileinto :create "Filed";'
            await scripts.put("main", source, activate=True)
        else:
            await scripts.deactivate()
            await scripts.delete("main")

    async def _toggle_quota(self, name):
        account = self.model.accounts[name]
        account.is_full = not account.is_full
        await self.client.update_account(name, max_bytes=1 if account.is_full else 0)

    async def _toggle_suspension(self, domain):
        record = await self._domains.get(domain)
        await self._domains.update(replace(record, suspended=not record.suspended))
        self.model.suspended ^= {domain}

    async def _toggle_alias_domain(self, domain):
        record = await self._domains.get(domain)
        await self._domains.update(replace(record, alias_of="" if record.alias_of else LOCAL))
        self.model.has_alias_domain = not record.alias_of


class History:
    """One run: the changes of the administrator, the mail of both gateways, and the checks."""

    def __init__(self, client, gateways, seed):
        self._rng = random.Random(seed)
        self._admin = Administrator(client, self._rng)
        self._gateways = gateways
        self._subjects = itertools.count()

    async def run(self):
        """Run all steps, and raise ModelViolationError at the first wrong outcome."""
        admin = self._admin
        for number in range(USERS):
            await admin.begin_user(number)
            await self._run_step(None)
            for _ in range(STEPS_PER_USER):
                change, argument = admin.choose_change()
                print(change.__name__, argument)
                if self._rng.random() < 0.4:
                    await self._run_step(change(argument))
                else:
                    await change(argument)
                await self._run_step(None)

    async def _run_step(self, change):
        """Send mail to all addresses through both gateways, also during a change, and check it."""
        admin = self._admin
        admin.states.clear()
        admin.record_state()
        addresses = [f"{admin.user}@{LOCAL}", f"{admin.user}@{OTHER}"]
        sends = []
        for gateway in self._gateways:
            self._rng.shuffle(addresses)
            groups = self._rng.choice([[addresses[:]], [[each] for each in addresses]])
            for group in groups:
                delay_s = self._rng.random() * 0.03 if change else 0
                sends.append(asyncio.create_task(self._send(gateway, group, delay_s)))
        if change is not None:
            await change
            admin.record_state()
        sent = await asyncio.gather(*sends)
        copies = await self._find_copies()
        for subject, group, codes in sent:
            self._check(group, codes, copies[subject])

    async def _send(self, gateway, addresses, delay_s):
        await asyncio.sleep(delay_s)
        subject = f"mail {next(self._subjects)}"
        replies = await gateway.send_pipelined(make_message(subject=subject), *addresses)
        return subject, addresses, [each[:9] for each in replies]

    async def _find_copies(self):
        """Return the owners and mailboxes of the stored messages, by subject."""
        client = self._admin.client
        copies = defaultdict(Counter)
        for name, account in self._admin.model.accounts.items():
            for mailbox in await client.list_mailboxes(name, consistency=CURRENT):
                if mailbox.total_messages:
                    async for each in client.iter_messages(
                        name, mailbox.id, consistency=CURRENT, view=MessageView.ENVELOPE
                    ):
                        copies[each.derived.envelope.subject][account.owner, mailbox.name] += 1
        return copies

    def _check(self, addresses, codes, copies):
        states = self._admin.states
        # Mail that reached an account just before its deletion is deleted with it.
        owners = {each.owner for each in states[-1].accounts.values()}
        for chosen in itertools.product(states, repeat=len(addresses)):
            required = set()
            allowed = set()
            for state, address, code in zip(chosen, addresses, codes, strict=True):
                outcome = state.deliver(address)
                allowed |= outcome.copies
                if code == outcome.code:
                    required |= {each for each in outcome.copies if each[0] in owners}
                elif code not in UNAVAILABLE and (code != CHANGED or len(states) == 1):
                    break
            else:
                # Each owner gets one copy, even if its script changes between two recipients.
                counts = Counter(owner for owner, _ in copies.elements())
                is_complete = all(counts[owner] for owner, _ in required)
                if is_complete and set(copies) <= allowed and set(counts.values()) <= {1}:
                    return
        raise ModelViolationError(
            f"{addresses} got {codes} and {copies}, but the model is {states}"
        )


@asynccontextmanager
async def run_site(directory):
    """Run three nodes with three shards and two gateways, and yield a client and the gateways."""
    async with ThreeNodes(directory, shards=3) as nodes, AsyncExitStack() as stack:
        first = nodes.running[1]
        await wait_until(lambda: all(each.leadership.leader for each in first.replicas()))
        await first.name_pointers.run_round()
        client = await stack.enter_async_context(nodes.client())
        for domain in (LOCAL, OTHER):
            await DomainStore(client).create(DomainRecord(domain))
        gateways = [
            await stack.enter_async_context(run_filtering_gateway(each.address, domains=[LOCAL]))
            for each in nodes.map.nodes[:2]
        ]
        yield client, gateways


@pytest.fixture(autouse=True)
def ignore_speed(monkeypatch):
    """Keep a slow machine from bypassing the cache, or from using the last known domains."""
    monkeypatch.setattr("mailraft.accounts.domains.cache.READ_DEADLINE_S", 120)
    monkeypatch.setattr("mailraft.accounts.addresses.rename_guard.DOMAIN_INTENT_MAX_AGE_S", 3600)


@pytest.mark.parametrize("seed", range(SEED0, SEED0 + SEEDS))
async def test_mail_follows_every_change(tmp_path, seed):
    """No mail is lost, doubled, or stored in an account that did not own its address meanwhile."""
    async with run_site(tmp_path) as (client, gateways):
        await History(client, gateways, seed).run()
        for gateway in gateways:
            assert gateway.count_cached("confirmed") > 0
            assert gateway.count_cached("resolved") > 0


def accept_every_precondition(replica, account_id, *_):
    """Stand in for the leader's check, without comparing anything."""
    return queries.get_account(replica.view, account_id)


MUTANTS = {
    "no verification": (recipient_preconditions, "_check", accept_every_precondition),
    "no check of the pointers": (recipient_preconditions, "_check_unused", lambda *_: None),
}


@pytest.mark.parametrize("mutant", MUTANTS)
async def test_the_model_detects_a_missing_verification(tmp_path, monkeypatch, mutant):
    """Without either of these checks, some history violates the model."""
    monkeypatch.setattr(*MUTANTS[mutant])

    async def run_histories():
        for seed in range(20):
            async with run_site(tmp_path / str(seed)) as (client, gateways):
                await History(client, gateways, seed).run()

    with pytest.raises(ModelViolationError):
        await run_histories()
