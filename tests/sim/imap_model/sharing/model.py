"""The model of accounts, groups and rights (RFC 4314). It shares no code with the server.

Grants refer to objects instead of names. They therefore follow a renamed account, and do not apply
to a new account that has the name of a deleted one.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, field

from tests.sim.imap_model.model import DELETED, Flags, Mailbox, ModelReport

Rights = frozenset[str]
_LETTERS = "lrswipkxtea"
ALL_RIGHTS, NO_RIGHTS = Rights(_LETTERS), Rights()
# Any of these rights reveals that a mailbox exists (RFC 4314 section 4, MYRIGHTS).
REVEALING_RIGHTS = Rights("lrikxa")
DOMAIN = "example.org"
SEEN = "\\seen"


@dataclass
class SharingReport(ModelReport):
    """A ModelReport that also counts lost mails, and the events that a run has covered."""

    lost: int = 0
    events: Counter[str] = field(default_factory=Counter)


def format_rights(rights: Rights) -> str:
    """Return the letters of the rights in the order of RFC 4314."""
    return "".join(sorted(rights, key=_LETTERS.index))


def filter_flags(flags: Flags, rights: Rights) -> Flags:
    """Return those of the flags that the rights allow a user to set and to clear."""
    return Flags(each for each in flags if {SEEN: "s", DELETED: "t"}.get(each, "w") in rights)


@dataclass(eq=False)
class Account:
    """One incarnation of an account. `grants` apply to all of its mailboxes."""

    name: str
    folders: dict[str, Folder] = field(default_factory=dict, repr=False)
    grants: dict[Grantee, Rights] = field(default_factory=dict, repr=False)

    @property
    def identifier(self) -> str:
        return self.name

    def includes(self, user: Account) -> bool:
        return user is self

    def get_rights(self, user: Account, path: str = "") -> Rights:
        """Return a user's rights on a mailbox, or on the whole account if `path` is empty."""
        if user is self:
            return ALL_RIGHTS
        grants = [*self.grants.items(), *(self.folders[path].grants.items() if path else ())]
        return NO_RIGHTS.union(*(rights for each, rights in grants if each.includes(user)))

    def get_name(self, user: Account, path: str) -> str:
        """Return the name by which a user refers to a mailbox of this account."""
        return path if user is self else f"Shared/{self.name}/{path}"

    def add_folder(self, path: str) -> None:
        """Create a mailbox, which starts with the grants of its parent."""
        parent = self.folders.get(path.rpartition("/")[0])
        self.folders[path] = Folder(self, path, dict(parent.grants) if parent else {})


@dataclass(eq=False)
class Group:
    """One incarnation of a local group."""

    name: str
    members: list[Account] = field(default_factory=list, repr=False)

    @property
    def identifier(self) -> str:
        return f"${self.name}"

    def includes(self, user: Account) -> bool:
        return user in self.members


class Anyone:
    """All users of the domain in which mailboxes are shared."""

    name = identifier = "anyone"

    def includes(self, user: Account) -> bool:
        return user.name.endswith(f"@{DOMAIN}")


Grantee = Account | Group | Anyone
ANYONE = Anyone()


@dataclass(eq=False)
class Folder:
    """A mailbox with its owner, its path and its grants."""

    owner: Account
    path: str
    grants: dict[Grantee, Rights] = field(repr=False)
    mailbox: Mailbox = field(default_factory=Mailbox, repr=False)

    def get_rights(self, user: Account) -> Rights:
        """Return a user's rights, of which there are none once the mailbox is deleted."""
        exists = self.owner.folders.get(self.path) is self
        return self.owner.get_rights(user, self.path) if exists else NO_RIGHTS

    def get_name(self, user: Account) -> str:
        return self.owner.get_name(user, self.path)
