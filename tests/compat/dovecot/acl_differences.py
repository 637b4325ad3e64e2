"""The intended differences from Dovecot's ACL plugin, each with its reason."""

from __future__ import annotations

from collections.abc import Callable

from tests.compat.dovecot.differences import ABSENT, Difference, Mismatch


def _rejects_identifier(prefix: str) -> Callable[[Mismatch], bool]:
    """Match one of the SETACL commands with which acl_commands.py ends each session."""
    command = f"SETACL Both {prefix}"
    return lambda entry: entry.command.startswith(command) and entry.values == ("NO", "OK")


def _lacks(mismatch: Mismatch, rights: str) -> bool:
    """Return whether the user lacks one of these rights on the selected or first named mailbox."""
    return not set(rights) <= set(mismatch.rights[0])


def _is_refused_write(mismatch: Mismatch) -> bool:
    if mismatch.verb not in ("STORE", "EXPUNGE") or mismatch.values != ("NO", "OK"):
        return False
    words = {"EXPUNGE": "e", "Seen": "s", "Deleted": "t", "Flagged": "w", "Forwarded": "w"}
    return all(_lacks(mismatch, right) for word, right in words.items() if word in mismatch.command)


def _has_unusable_target(mismatch: Mismatch) -> bool:
    if mismatch.verb not in ("COPY", "MOVE") or mismatch.values != ("NO", "OK"):
        return False
    return mismatch.is_selection_empty and "i" not in mismatch.rights[-1]


INTENDED = (
    Difference(
        "SETACL rejects a user who does not exist",
        "In Dovecot, whoever gets that name later also gets the rights.",
        _rejects_identifier("nobody"),
    ),
    Difference(
        "SETACL rejects a user of another domain",
        "Domains often belong to different customers. The setting share_across_domains allows it.",
        _rejects_identifier("dave"),
    ),
    Difference(
        "SETACL rejects negative rights",
        "RFC 4314 section 2 makes them optional.",
        _rejects_identifier("-"),
    ),
    Difference(
        "SETACL cannot reduce the rights of the owner",
        "RFC 4314 section 2 allows rights that an identifier always has.",
        _rejects_identifier("alice"),
    ),
    Difference(
        "A user has the union of all matching entries",
        "RFC 4314 section 2 allows both. In Dovecot, the entry of a user replaces that of anyone.",
        lambda entry: entry.command.endswith("/Both") and entry.values == ("ilr", "il"),
    ),
    Difference(
        "A change of rights applies to the next command of an open session",
        "Dovecot caches the rights, so acl_comparison.py reconnects to it for each step.",
        None,
    ),
    Difference(
        "LIST shows a shared mailbox at once after it was renamed",
        "Dovecot keeps the old name in dovecot-acl-list, so acl_comparison.py deletes that cache.",
        None,
    ),
    Difference(
        "GETACL always includes the owner",
        "Dovecot shows the owner's default rights only to the owner.",
        lambda entry: (
            entry.key[0] == "ACL"
            and entry.key[1].startswith(f"Shared/{entry.key[2]}/")
            and entry.values == ("aeiklprstwx", ABSENT)
        ),
    ),
    Difference(
        "STORE reports the flags despite .SILENT if it may change only some of them",
        "The client could not compute the result otherwise.",
        lambda entry: entry.verb == "STORE" and bool(entry.item) and entry.dovecot == ABSENT,
    ),
    Difference(
        "STORE and EXPUNGE get NO without the necessary right",
        "Dovecot ignores the command and answers OK. The next step checks the mailbox.",
        _is_refused_write,
    ),
    Difference(
        "LISTRIGHTS needs an existing mailbox and the right a",
        "RFC 4314 section 4 requires it. Dovecot answers for any name.",
        lambda entry: entry.verb == "LISTRIGHTS" and entry.mailraft == "NO" and _lacks(entry, "a"),
    ),
    Difference(
        "MYRIGHTS needs an existing mailbox and one of the rights l, r, i, k, x and a",
        "RFC 4314 section 4 requires it. Some builds of Dovecot check neither.",
        lambda entry: (
            entry.verb == "MYRIGHTS"
            and entry.values == ("NO", "OK")
            and set("lrikxa").isdisjoint(entry.rights[0])
        ),
    ),
    Difference(
        "FETCH does not report the Seen flag without the right s",
        "Dovecot reports the flag although it does not store it.",
        lambda entry: entry.item == "FLAGS" and entry.mailraft == ABSENT and _lacks(entry, "s"),
    ),
    Difference(
        "A missing right is reported instead of TRYCREATE",
        "Dovecot treats a mailbox without the right l as missing, even if MYRIGHTS reveals it. "
        "For MOVE, it also checks the target before the source.",
        lambda entry: (
            entry.key == ("TRYCREATE",)
            and entry.mailraft == ABSENT
            and (bool(entry.rights[-1]) or (entry.verb == "MOVE" and _lacks(entry, "te")))
        ),
    ),
    Difference(
        "COPY and MOVE need a target with the right i even if there is no message",
        "RFC 4314 section 4 requires that right. Without a message, Dovecot may not check it.",
        _has_unusable_target,
    ),
    Difference(
        "PERMANENTFLAGS is repeated at other times",
        "Both servers repeat it for a new keyword, but Dovecot also does so if none is stored.",
        lambda entry: (
            entry.key == ("PERMANENTFLAGS",) and entry.verb == "STORE" and ABSENT in entry.values
        ),
    ),
)

# After one of these, the servers have different contents, so the session ends.
DIVERGING = (
    Difference(
        "STORE FLAGS changes nothing if the user may set none of its flags",
        "RFC 4314 section 4 allows that. Dovecot still clears the flags that the user may change.",
        lambda entry: (
            " FLAGS" in entry.command
            and _is_refused_write(entry)
            and not set("stw").isdisjoint(entry.rights[0])
        ),
    ),
    Difference(
        "DELETE needs only the right x",
        "RFC 4314 section 4 says so. Dovecot fails unless it may also expunge the messages.",
        lambda entry: (
            entry.verb == "DELETE"
            and entry.values == ("OK", "NO")
            and "x" in entry.rights[0]
            and _lacks(entry, "e")
        ),
    ),
    Difference(
        "MOVE needs the rights t and e",
        "RFC 6851 section 4.2 requires the rights of STORE and EXPUNGE. Dovecot does not check t.",
        lambda entry: entry.verb == "MOVE" and entry.values == ("NO", "OK") and _lacks(entry, "te"),
    ),
)
