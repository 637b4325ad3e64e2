"""Generates the random commands with which three users share mailboxes and use them."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from random import Random

_RIGHTS = "lrswipkxtea"
_FLAGS = ("\\Seen", "\\Flagged", "\\Deleted", "$Forwarded")
_MESSAGE = "Subject: test\r\n\r\ntext\r\n"
# Only this mailbox is shared with `anyone`, because the servers combine ACL entries differently.
_PUBLIC = "Public"
PERMANENT = ("INBOX", "Work", _PUBLIC)
# Only these mailboxes are created, renamed and deleted, so no superior is ever missing.
_LEAVES = ("Work/A", "Work/B", "INBOX/C")


@dataclass(frozen=True)
class AclStep:
    """Commands that one user sends on one connection, until one of them fails."""

    user: str
    commands: tuple[str, ...]


class AclCommandGenerator:
    """Generates the steps of one session, which depend only on its seed."""

    def __init__(self, seed: int) -> None:
        self._random, self._domain = Random(seed), f"d{seed}.example"
        self.users = [f"{name}{seed}@{self._domain}" for name in ("alice", "bob", "carol")]
        self._owner, *self._grantees = self.users
        self.outsider = f"dave{seed}@other.example"

    def generate(self, count: int) -> Iterator[AclStep]:
        """Yield a prologue, `count` random steps, and then the steps with different effects."""
        yield AclStep(self._owner, (self._append("INBOX"),))
        for path in (*PERMANENT[1:], _LEAVES[0]):
            yield AclStep(self._owner, (f"CREATE {path}", self._append(path), self._append(path)))
        for _ in range(8):
            path = self._choose_path()
            yield AclStep(self._owner, (self._set_acl(path, path),))
        for _ in range(count):
            yield from self._generate_step()
        yield from self._generate_epilogue()

    def _generate_step(self) -> Iterator[AclStep]:
        rng, path = self._random, self._choose_path()
        user = rng.choices(self.users, (1, 2, 2))[0]
        prefix = "" if user == self._owner else f"Shared/{self._owner}/"
        name, target = prefix + path, self._choose_path()
        leaf, other_leaf = rng.sample(_LEAVES, 2)
        select = f"SELECT {name}"
        transfer = f"UID {rng.choice(('COPY', 'MOVE'))} *"
        store = f"UID STORE * {rng.choice(('+', '+', '-', ''))}FLAGS.SILENT ({self._flags()})"
        # Each entry has a weight, the commands, and the mailboxes that the commands may change.
        choices = (
            (6 if prefix else 40, [self._set_acl(name, path)], [path]),
            (2, [f"DELETEACL {name} {self._choose_identifier(path)}"], [path]),
            (2, [f"GETACL {name}"], []),
            (3, [f"MYRIGHTS {name}"], []),
            (1, [f"LISTRIGHTS {name} {self._choose_identifier(path)}"], []),
            (3, [f'LIST "" {rng.choice(("*", "Shared/*", f"{prefix}%", name))}'], []),
            (2, [f"STATUS {name} (MESSAGES UNSEEN)"], []),
            (1, [f"EXAMINE {name}", "UID SEARCH UNSEEN"], []),
            (4, [self._append(name)], [path]),
            (4, [select, store], [path]),
            (2, [select, "UID FETCH * BODY[]"], [path]),
            (2, [select, rng.choice(("EXPUNGE", "CLOSE"))], [path]),
            (3 * (target != path), [select, f"{transfer} {prefix}{target}"], [path, target]),
            (2 * bool(prefix), [select, f"{transfer} INBOX", "STATUS INBOX (MESSAGES)"], [path]),
            (
                2 * bool(prefix),
                [self._append("INBOX"), "SELECT INBOX", f"{transfer} {name}"],
                [path],
            ),
            (3, [f"CREATE {prefix}{leaf}"], [leaf]),
            (1, [f"DELETE {prefix}{leaf}"], [leaf]),
            (2, [f"RENAME {prefix}{leaf} {prefix}{other_leaf}"], [leaf, other_leaf]),
        )
        [(_, commands, changed)] = rng.choices(choices, [each[0] for each in choices])
        yield AclStep(user, tuple(commands))
        # A response does not prove the effect of its command, so the owner inspects the result.
        for each in changed:
            yield AclStep(self._owner, (f"GETACL {each}", f"EXAMINE {each}", "UID FETCH 1:* FLAGS"))

    def _generate_epilogue(self) -> Iterator[AclStep]:
        owner, grantee, _ = self.users
        grants = ("SETACL Both anyone lr", f"SETACL Both {grantee} li")
        yield AclStep(owner, ("CREATE Both", *grants))
        yield AclStep(grantee, (f"MYRIGHTS Shared/{owner}/Both",))
        yield AclStep(owner, (f"SETACL Both {grantee} lrz",))
        for identifier in (f"nobody@{self._domain}", self.outsider, f"-{grantee}", owner):
            yield AclStep(owner, (f"SETACL Both {identifier} lra",))

    def _choose_path(self) -> str:
        return self._random.choice((*PERMANENT, *PERMANENT, *_LEAVES))

    def _choose_identifier(self, path: str) -> str:
        return "anyone" if path == _PUBLIC else self._random.choice(self._grantees)

    def _set_acl(self, name: str, path: str) -> str:
        rng = self._random
        mode = rng.choice(("", "", "+", "-"))
        density = 0.2 if mode == "-" else rng.choice((0.2, 0.5, 0.9))
        rights = {each for each in _RIGHTS if rng.random() < density}
        rights |= {each for each in "cd" if rng.random() < 0.05}
        if mode != "-" and rng.random() < 0.7:
            rights |= set("lr")
        return f'SETACL {name} {self._choose_identifier(path)} "{mode}{"".join(sorted(rights))}"'

    def _flags(self) -> str:
        return " ".join(self._random.sample(_FLAGS, self._random.randint(1, 2)))

    def _append(self, name: str) -> str:
        return f"APPEND {name} ({self._flags()}) {{{len(_MESSAGE)}+}}\r\n{_MESSAGE}"
