"""The accounts and aliases of a domain that is renamed, and the mail that they must receive."""

from __future__ import annotations

import itertools
import random
from collections import Counter
from functools import partial

from mailraft.accounts.addresses.directory import FORWARD_ATTRIBUTE
from mailraft.client import AsyncClient
from mailraft.common.concurrency import run_concurrently

OLD, NEW = "old.test", "new.test"
INITIAL_MESSAGES = 3


class Workload:
    """A domain with a catch-all, whose users are numbered.

    Of every 20 users, one forwards mail, one has a capital letter, one shares the local part with
    an account without a domain, and three form a list. `expected` counts the copies of each mail by
    its subject and by the account or external address that must have it in the end.
    """

    def __init__(self, accounts: int, rng: random.Random) -> None:
        self.accounts = [f"user{each:05}{'X' * (each % 20 == 2)}" for each in range(accounts)]
        self.expected: Counter[tuple[str, str]] = Counter()
        self._random, self._numbers = rng, itertools.count()
        self._boss, self._busy = self.accounts[0], self.accounts[-1]
        self._forwarding, self._twins = set(self.accounts[1::20]), self.accounts[3::20]
        self._lists = {
            f"team{start}": self.accounts[start : start + 3] for start in range(1, accounts - 2, 20)
        }

    async def populate(self, client: AsyncClient) -> None:
        """Create the accounts with some mail, and the aliases."""

        async def create(user: str) -> None:
            forwarding = {FORWARD_ATTRIBUTE: f"{user}@external.example"}
            attributes = forwarding if user in self._forwarding else {}
            await client.create_account(f"{user}@{OLD}", attributes=attributes)
            subjects = [f"earlier {each} of {user}" for each in range(INITIAL_MESSAGES)]
            await client.append(f"{user}@{OLD}", [_build(each) for each in subjects])
            self.expected.update((each, f"{user}@{NEW}") for each in subjects)

        await run_concurrently((partial(create, each) for each in self.accounts), 16)
        for user in self._twins:
            await client.create_account(user)
        for name, members in self._lists.items():
            await client.set_alias(f"{name}@{OLD}", [f"{each}@{OLD}" for each in members])
        await client.set_alias(f"@{OLD}", [f"{self._boss}@{OLD}"])

    def create_mail(self, *, to_new_domain: bool) -> tuple[str, bytes]:
        """Return a recipient and a message. One user receives a fifth of all mail."""
        rng = self._random
        kind = rng.choices(("user", "busy", "list", "unknown"), (13, 4, 2, 1))[0]
        domain = rng.choice((OLD, NEW)) if to_new_domain else OLD
        if kind == "list":
            local_part = rng.choice(sorted(self._lists))
            owners = self._lists[local_part]
        elif kind == "unknown":
            local_part, owners = f"nobody{rng.randrange(100)}", [self._boss]
        else:
            user = self._busy if kind == "busy" else rng.choice(self.accounts)
            local_part, owners = rng.choice((user, user.upper(), user.lower())), [user]
            if user not in self._forwarding and rng.random() < 0.3:
                local_part += "+tag"
        address = f"{local_part}@{domain}"
        subject = f"mail {next(self._numbers)} to {address}"
        for owner in owners:
            self.expected[subject, f"{owner}@{NEW}"] += 1
            if owner in self._forwarding:
                self.expected[subject, f"{owner}@external.example"] += 1
        return address, _build(subject)


def _build(subject: str) -> bytes:
    return f"From: sender@sender.example\r\nSubject: {subject}\r\n\r\nText\r\n".encode()
