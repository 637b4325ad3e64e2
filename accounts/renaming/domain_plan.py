"""Works out which accounts and aliases a domain rename moves, from one listing of all names."""

from __future__ import annotations

from collections.abc import Container, Iterable, Sequence
from typing import Final

from mailraft.accounts.addresses.directory import DirectoryEntry
from mailraft.accounts.addresses.rename_intents import get_domain_intent_name, parse_domain_intent
from mailraft.accounts.aliases.references import AliasChange
from mailraft.accounts.renaming.intents import UnfinishedRenameError, get_domain
from mailraft.accounts.shares.names import is_anyone_account
from mailraft.common.errors import ClusterError, ExitCode, SettingsError
from mailraft.wire import limits
from mailraft.wire.addresses import fold
from mailraft.wire.name_search import is_internal_account

LISTED_NAMES_MAX: Final = 10


class DomainNotFoundError(ClusterError):
    """No account or alias is in the domain."""

    exit_code = ExitCode.NOT_FOUND
    reason = "DOMAIN_NOT_FOUND"


class NameConflictError(ClusterError):
    """An address in the new domain is already in use."""

    reason = "NAME_CONFLICT"


class DomainPlan:
    """What remains to be done to rename the domain `old` to `new`, both in canonical form.

    `accounts` and `aliases` have yet to move. `copies` maps the name of each unfinished copy to
    the name of its original. `intents` holds the aliases that record a rename of either domain.
    """

    def __init__(self, old: str, new: str, entries: Sequence[DirectoryEntry]) -> None:
        self.old, self.new = old, new
        intent_names = {get_domain_intent_name(old), get_domain_intent_name(new)}
        self.intents = [
            each
            for each in entries
            if each.name in intent_names
            or {old, new}.intersection(parse_domain_intent(each.name, each.targets) or ())
        ]
        # Each renamed owner writes its own pointer for `anyone` in the new domain.
        self.entries = [
            each
            for each in entries
            if not parse_domain_intent(each.name, each.targets) and not is_anyone_account(each.name)
        ]
        self._by_name = {fold(each.name): each for each in self.entries}
        moving = [each for each in self.entries if self.is_moving(each)]
        self.accounts = [each.name for each in moving if each.is_account]
        self.aliases = [each for each in moving if not each.is_account]
        self.copies = {
            each.name: each.copy_of
            for each in self.entries
            if get_domain(each.copy_of) == old and self.rename(each.copy_of) == each.name
        }

    @property
    def unreleased_accounts(self) -> list[str]:
        """The old names of the accounts whose renames were interrupted after the commit point."""
        return sorted(set(self.copies.values()) - set(self.accounts))

    def is_merger(self) -> bool:
        """Return whether the new domain has users who do not come from the old one."""
        return any(
            each.is_account
            and not is_internal_account(each.name)
            and get_domain(each.name) == self.new
            and self.find(f"{each.name.rpartition('@')[0]}@{self.old}") is None
            for each in self.entries
        )

    def rename(self, name: str) -> str:
        """Return a name or target as it is after the rename. Other domains stay unchanged."""
        if get_domain(name) != self.old:
            return name
        return f"{name.rpartition('@')[0]}@{self.new}"

    def rename_all(self, targets: Iterable[str]) -> list[str]:
        """Return the targets of an alias as they are after the rename."""
        return list(dict.fromkeys(map(self.rename, targets)))

    def find(self, name: str) -> DirectoryEntry | None:
        """Return the account or alias with this name in any spelling, or None."""
        return self._by_name.get(fold(name))

    def get_new_alias_name(self, name: str) -> str:
        """Return the new name of an alias, in the existing spelling if there is one."""
        existing = self.find(self.rename(name))
        return existing.name if existing else self.rename(name)

    def is_moving(self, entry: DirectoryEntry) -> bool:
        """Return whether the entry is in the old domain, and does not merely point at the new."""
        if get_domain(entry.name) != self.old:
            return False
        return entry.is_account or not _has_only_target(entry, self.rename(entry.name))

    def points_back(self, entry: DirectoryEntry) -> bool:
        """Return whether the entry is an alias from a new address to the same old address."""
        if entry.is_account or get_domain(entry.name) != self.new:
            return False
        return _has_only_target(entry, f"{entry.name.rpartition('@')[0]}@{self.old}")

    def plan_targets(self) -> list[AliasChange]:
        """Return the changes to the aliases and forwarding accounts that name the old domain."""
        return [
            AliasChange(entry, {each: self.rename(each) for each in entry.targets})
            for entry in self.entries
            if self.old in map(get_domain, entry.targets)
            and get_domain(entry.name) != self.old
            and not self.points_back(entry)
        ]

    def check(self) -> None:
        """Raise DomainNotFoundError, NameConflictError, RenameConflictError or SettingsError."""
        for intent in self.intents:
            other = parse_domain_intent(intent.name, intent.targets)
            if other is None:
                raise NameConflictError(
                    f"a domain rename needs the name {intent.name}", "rename or delete it first"
                )
            if other != (self.old, self.new):
                raise UnfinishedRenameError(*other)
        if not self.intents and not any(get_domain(e.name) == self.old for e in self.entries):
            raise DomainNotFoundError(
                f"no account or alias is in the domain {self.old}",
                "accounts without a domain receive mail in every domain of the gateway's "
                "`domains` setting; see: mailraft domain list",
            )
        accounts = {each.name for each in self.entries if each.is_account}
        for entry in self.entries:
            self._check_other_rename(entry, accounts)
        self._check_conflicts()

    def _check_other_rename(self, entry: DirectoryEntry, accounts: Container[str]) -> None:
        is_affected = self.old in (get_domain(entry.name), get_domain(entry.copy_of))
        if is_affected and entry.copy_of in accounts and entry.name not in self.copies:
            raise UnfinishedRenameError(entry.copy_of, entry.name)

    def _check_conflicts(self) -> None:
        conflicts, new_names = [], dict[str, str]()
        for entry in filter(self.is_moving, self.entries):
            name = self.rename(entry.name)
            if len(name.encode()) > limits.ACCOUNT_ID_MAX_BYTES:
                raise SettingsError(f"{name} is longer than {limits.ACCOUNT_ID_MAX_BYTES} bytes")
            if name in new_names:
                raise NameConflictError(
                    f"{new_names[name]} and {entry.name} would both become {name}",
                    "rename or delete one of them first",
                )
            new_names[name] = entry.name
            existing = self.find(name)
            if existing is None or self.points_back(existing) or name in self.copies:
                continue
            # An interrupted rename may have copied an alias already.
            is_copy = self.rename_all(existing.targets) == self.rename_all(entry.targets)
            if entry.is_account or existing.is_account or not is_copy:
                conflicts.append(existing.name)
        if conflicts:
            listed = ", ".join(conflicts[:LISTED_NAMES_MAX])
            raise NameConflictError(
                f"{len(conflicts)} addresses already exist in {self.new}: {listed}"
                + ", ..." * (len(conflicts) > LISTED_NAMES_MAX),
                "rename or delete them first",
            )


def _has_only_target(entry: DirectoryEntry, target: str) -> bool:
    return [fold(each) for each in entry.targets] == [fold(target)]
