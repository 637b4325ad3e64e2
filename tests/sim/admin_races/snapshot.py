"""Reads who is in which alias, forwarding list, group and share, while nothing changes.

Each created account is a new person, whose number is stored as the account's message quota. That
number follows a rename, and distinguishes a deleted account from its successor.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import NamedTuple

from mailraft.accounts.addresses.directory import DirectoryEntry
from mailraft.accounts.aliases.references import list_entries
from mailraft.accounts.shares import names
from mailraft.accounts.shares.records import read_records
from mailraft.client import AsyncClient, Consistency

USERS = [f"user{number}@example.org" for number in range(24)]
INNER_ALIASES = [f"inner{number}@example.org" for number in range(2)]
OUTER_ALIASES = [f"outer{number}@example.org" for number in range(2)]
GROUPS = [f"group{number}@example.org" for number in range(2)]
Identity = int | str  # This is the number of a person, or the name of an alias or a group.


class Link(NamedTuple):
    """One member of a holder. `kind` is "alias", "forwarding", "group" or "share"."""

    kind: str
    holder: Identity
    member: Identity


@dataclass
class Snapshot:
    """The stored state. `owners` has the names of `people`, and those that renames have left."""

    people: dict[str, int] = field(default_factory=dict)
    owners: dict[str, int] = field(default_factory=dict)
    entries: dict[str, DirectoryEntry] = field(default_factory=dict)
    links: set[Link] = field(default_factory=set)
    faults: list[str] = field(default_factory=list)


async def read_snapshot(client: AsyncClient) -> Snapshot:
    """Read the state, with a fault for each target that leads nowhere."""
    level = Consistency.LINEARIZABLE
    accounts = {each.account_id: each async for each in client.list_accounts(consistency=level)}
    snapshot = Snapshot(entries={each.name: each for each in await list_entries(client)})
    snapshot.people = {
        name: accounts[name].quota.max_messages for name in USERS if name in accounts
    }
    _add_targets(snapshot)
    for name, account in accounts.items():
        kind = "share" if name in USERS else "group"
        holder = snapshot.people.get(name) or name.removeprefix(names.GROUP_ACCOUNT_PREFIX)
        for grant in await client.list_rights(name, consistency=level):
            member = accounts.get(grant.grantee.name)
            # Nodes honour a grant only for the incarnation that it names.
            if member is None or grant.grantee.incarnation not in ("", member.incarnation):
                continue
            snapshot.links.add(Link(kind, holder, member.quota.max_messages))
            pointer = (await read_records(client, member.account_id)).pointers.get(name)
            if pointer is None or pointer.incarnation != account.incarnation:
                snapshot.faults.append(f"{member.account_id} cannot find its rights in {name}")
    return snapshot


def _add_targets(snapshot: Snapshot) -> None:
    snapshot.owners = dict(snapshot.people)
    former = [
        each for each in snapshot.entries.values() if each.name in USERS and not each.is_account
    ]
    for _ in former:  # The alias of one rename can lead to that of the next.
        for alias in former:
            if alias.targets[0] in snapshot.owners:
                snapshot.owners[alias.name] = snapshot.owners[alias.targets[0]]
    for entry in snapshot.entries.values():
        for target in entry.targets:
            found = snapshot.entries.get(target)
            member = snapshot.owners.get(target, target)
            if found is None or entry.targets_set_ms <= found.predecessor_deleted_ms:
                snapshot.faults.append(f"{entry.name} points to the deleted {target}")
            elif entry.is_account:
                snapshot.links.add(Link("forwarding", snapshot.people[entry.name], member))
            elif entry not in former:
                snapshot.links.add(Link("alias", entry.name, member))
