"""The table of the data that an account has besides mail, most of which is stored in documents.

A row states who may read and change its documents, what a full disk accepts, and how renames,
restores and exports treat them. mailraft.wire.data_kinds describes the columns. A document belongs
to the row with the longest matching pattern, and to an application if there is none.

To add a kind of document, add a row, and name every collection that it uses. Give it a name below
a first segment that is already reserved, because applications may be using any other.

The state machine reads the columns `collections` and `delegate_access`, so all replicas must agree
on them. A collection that is added after a release needs the next feature level as its
`collections_level`, and a change of `delegate_access` needs a new command.

Exempting every collection below a reserved first segment was rejected. Their number would have no
limit, or a shared one that a caller could use up.

A separate key space for mailraft's documents was rejected too. It would need a migration, and would
break the released calls that name them.
"""

from __future__ import annotations

import functools
from dataclasses import replace
from typing import Final

from mailraft.wire import feature_levels, submissions
from mailraft.wire.data_kinds import (
    DataKind,
    DelegateAccess,
    FullDiskPut,
    Operation,
    ScopedWrite,
    Treatment,
    Treatments,
    WebAccess,
)
from mailraft.wire.name_search import WEB_ACCOUNT

# The provisioning API spreads the records of its requests over this many collections.
WEB_REQUEST_COLLECTIONS: Final = tuple(f"web/requests-{number}" for number in range(16))

_COPY: Final = Treatment.COPY
_ADD: Final = Treatment.ADD
_SKIP: Final = Treatment.SKIP
_TRANSLATE: Final = Treatment.TRANSLATE
_HAND_OVER: Final = Treatment.HAND_OVER
_ON_REQUEST: Final = Treatment.ON_REQUEST

# Each row is assigned to a name inside this tuple, so that no row can be left out of it. A row that
# is made with `replace` has the values of an earlier row in all the columns that it does not name.
KINDS: Final = (
    # ---- Sieve and JMAP
    SIEVE_MEMORY := DataKind(
        description="the state of Sieve, such as its error log and the memory of `duplicate`",
        patterns=("sieve/",),
        collections=("sieve", "sieve/duplicate"),
        treatments=Treatments(_COPY, _COPY, _SKIP, _COPY),
        # A script can discard new mail, and can redirect it to the caller or to anyone else.
        write_permissions=("read", "modify", "send"),
        delegate_access=DelegateAccess.ADMINISTER,
    ),
    SCRIPTS := replace(
        SIEVE_MEMORY,
        description="Sieve scripts",
        patterns=("sieve/scripts/",),
        collections=("sieve/scripts",),
        treatments=Treatments(_COPY, _COPY, _COPY, _COPY),
        web_access=WebAccess.READ,
    ),
    ACTIVE_SCRIPT := replace(
        SIEVE_MEMORY,
        description="the name of the active Sieve script",
        patterns=("sieve/active",),
        collections=("sieve",),
        # Another account must not start to forward mail because of a restore.
        treatments=Treatments(_COPY, _COPY, _SKIP, _COPY),
        # A deletion deactivates a script, whereas a put would activate one.
        web_access=WebAccess.READ_AND_DELETE,
    ),
    OUT_OF_OFFICE := replace(
        SIEVE_MEMORY,
        description="the out-of-office reply",
        patterns=("sieve/out-of-office/",),
        collections=("sieve/out-of-office",),
        # A restore must not turn a reply on again that the user has turned off.
        treatments=Treatments(_COPY, _ADD, _SKIP, _COPY),
        web_access=WebAccess.READ_AND_WRITE,
    ),
    VACATION_RECORDS := replace(
        SIEVE_MEMORY,
        description="the records of vacation replies",
        patterns=("sieve/vacation/",),
        collections=("sieve/vacation",),
        # Without its record, a reply would be sent again.
        treatments=Treatments(_COPY, _ADD, _SKIP, _COPY),
    ),
    REJECTIONS := replace(
        SIEVE_MEMORY,
        description="the records of deliveries that a script has rejected",
        patterns=("sieve/rejected/",),
        collections=("sieve/rejected",),
        # These records belong to the request ids of deliveries, which a restore does not change.
        treatments=Treatments(_COPY, _SKIP, _SKIP, _SKIP),
    ),
    IDENTITIES := DataKind(
        description="the Identity objects of JMAP",
        patterns=("$identities/",),
        collections=("$identities",),
        # The Bcc of an Identity receives the mail that the user of its account writes.
        treatments=Treatments(_COPY, _COPY, _SKIP, _COPY),
        write_permissions=("read", "modify", "send"),
    ),
    # ---- The queue
    QUEUE := DataKind(
        description="the queue of pending work",
        patterns=("queue/",),
        treatments=Treatments(_HAND_OVER, _ON_REQUEST, _ON_REQUEST, _SKIP),
        web_access=WebAccess.MANAGE_QUEUE,
    ),
    QUEUED_MAIL := replace(
        QUEUE,
        description="queued redirects and automatic replies",
        patterns=("queue/smtp/",),
        collections=("queue/smtp",),
        scoped_write=ScopedWrite.MARK,
    ),
    SUBMITTED_MAIL := replace(
        QUEUE,
        description="queued submissions",
        patterns=submissions.QUEUE_PREFIXES,
        collections=tuple(each.removesuffix("/") for each in submissions.QUEUE_PREFIXES),
        # Another account has no right to the sender's address.
        treatments=Treatments(_HAND_OVER, _ON_REQUEST, _SKIP, _SKIP),
        read_only_roles=("service",),
        delegate_access=DelegateAccess.SEND_AS,
        scoped_write=ScopedWrite.MARK,
        full_disk=FullDiskPut.REPLACEMENT,
    ),
    PENDING_MOVES := replace(
        QUEUE,
        description="unfinished moves of messages between accounts",
        patterns=("queue/move/",),
        collections=("queue/move",),
        # A copied entry could expunge the original of a message that the target no longer has.
        treatments=Treatments(_SKIP, _SKIP, _SKIP, _SKIP),
        # A move from another account records its intent together with the copies.
        delegate_access=DelegateAccess.APPEND,
        scoped_write=ScopedWrite.REFUSE,
    ),
    LESSON_QUEUE := replace(
        QUEUE,
        description="the queue entry for spam lessons",
        patterns=("queue/learn/",),
        collections=("queue/learn",),
        treatments=Treatments(_TRANSLATE, _SKIP, _SKIP, _SKIP),
    ),
    LESSONS := DataKind(
        description="pending spam lessons",
        patterns=("learning/",),
        collections=("learning", "learning/lessons"),
        treatments=LESSON_QUEUE.treatments,
    ),
    # ---- Submissions
    SUBMISSIONS := DataKind(
        description="the indexes of submissions",
        patterns=(submissions.PREFIX,),
        collections=("$submissions", "$submissions/batches", "$submissions/message-ids"),
        # Without its record, a repeated request would send a mail again.
        treatments=Treatments(_COPY, _ADD, _SKIP, _SKIP),
        # A service would bypass the checks of SubmissionService.
        read_only_roles=("service",),
        delegate_access=DelegateAccess.SEND_AS,
        # Mail to many recipients has a large record, and is sent again unless its status is stored.
        full_disk=FullDiskPut.REPLACEMENT,
    ),
    SUBMISSION_RECORDS := replace(
        SUBMISSIONS,
        description="the records of submissions",
        patterns=("$submissions/records/",),
        collections=("$submissions/records",),
        # An expiry time marks a submission whose entry was deleted from the queue.
        web_access=WebAccess.EXPIRE,
    ),
    SENDING_LIMITS := replace(
        SUBMISSIONS,
        description="sending limits",
        patterns=(submissions.LIMITS_DOCUMENT,),
        collections=("$submissions",),
        read_only_roles=("gateway", "service"),
        web_access=WebAccess.READ,
    ),
    SENDING_COUNTS := replace(
        SUBMISSIONS,
        description="the counts for sending limits",
        patterns=(submissions.USAGE_DOCUMENT, submissions.COUNTED_DOCUMENT),
        collections=("$submissions",),
        # The web process counts the forwarding addresses that a user adds.
        web_access=WebAccess.READ_AND_WRITE,
    ),
    # A service that renames an account writes the floor, even if that has never sent mail.
    SUBMISSION_FLOOR := DataKind(
        description="the time up to which unknown submissions are refused",
        patterns=(submissions.FLOOR_DOCUMENT,),
        collections=("$submissions",),
        treatments=SUBMISSIONS.treatments,
    ),
    RENAME_HISTORY := DataKind(
        description="the renames across which the feed follows submissions",
        patterns=(submissions.RENAMES_DOCUMENT,),
        collections=("$submissions",),
        treatments=Treatments(_TRANSLATE, _ADD, _SKIP, _SKIP),
        # A forged entry would reveal the recipients of an earlier account with the same name.
        read_only_roles=("gateway", "service"),
    ),
    SUPPRESSIONS := replace(
        SUBMISSIONS,
        description="the suppression list",
        patterns=(
            submissions.SUPPRESSION_SWITCH,
            *(f"{each}/" for each in submissions.SUPPRESSED_COLLECTIONS),
        ),
        collections=("$submissions/suppression", *submissions.SUPPRESSED_COLLECTIONS),
        # Without its entry, an address that has complained would get mail again.
        treatments=Treatments(_COPY, _ADD, _SKIP, _COPY),
        # An import has the certificate of a service.
        read_only_roles=(),
        write_permissions=("modify", "send"),
        import_level=feature_levels.SENDING_OPTIONS,
    ),
    # ---- Other records of gateways
    QUOTA_WARNINGS := DataKind(
        description="the record of the last quota warning",
        patterns=("quota/",),
        collections=("quota",),
        # Without its record, a warning would be sent again.
        treatments=Treatments(_COPY, _ADD, _SKIP, _COPY),
    ),
    UIDLS := DataKind(
        description="saved POP3 UIDLs",
        patterns=("pop3/uidls/",),
        collections=("pop3/uidls",),
        treatments=Treatments(_TRANSLATE, _TRANSLATE, _SKIP, _TRANSLATE),
    ),
    POP3_STATE := DataKind(
        description="other state of POP3",
        patterns=("pop3/",),
        treatments=Treatments(_COPY, _COPY, _COPY, _COPY),
    ),
    # ---- Names, shares and domains
    FORMER_NAMES := DataKind(
        description="the former names of the account",
        patterns=("former-names/",),
        collections=("former-names",),
        # Another account must not open for the tokens of this one.
        treatments=Treatments(_COPY, _ADD, _SKIP, _SKIP),
        is_readable_with_provision=True,
        write_permissions=("provision",),
        web_access=WebAccess.READ,
    ),
    SHARE_POINTERS := DataKind(
        description="share pointers",
        patterns=("shares/",),
        collections=("shares",),
        # Pointers follow the current rights, which the restore of an account leaves unchanged.
        treatments=Treatments(_COPY, _SKIP, _SKIP, _SKIP),
        is_readable_with_provision=True,
        write_permissions=("provision",),
        web_access=WebAccess.READ_AND_WRITE,
    ),
    SHARE_VIEWS := replace(
        SHARE_POINTERS,
        description="the names and subscriptions of shared mailboxes",
        patterns=("shares/views/",),
        collections=("shares/views",),
        treatments=Treatments(_COPY, _ADD, _SKIP, _SKIP),
    ),
    DOMAIN_INDEXES := DataKind(
        description="the index of alias domains",
        patterns=("domains/",),
        only_in_web_account=True,
        collections=("domains/aliases",),
        treatments=Treatments(_COPY, _COPY, _COPY, _COPY),
        is_readable_with_provision=True,
        write_permissions=("provision",),
        read_only_roles=("gateway",),
        web_access=WebAccess.READ_AND_WRITE,
        # The suspension of a domain that is only configured stores its first record.
        full_disk=FullDiskPut.SMALL,
    ),
    DOMAINS := replace(
        DOMAIN_INDEXES,
        description="domains",
        patterns=("domains/names/",),
        collections=("domains/names",),
        is_audited=True,
    ),
    ADDRESS_POLICY := replace(
        DOMAINS,
        description="the address policy",
        patterns=("domains/policy",),
        collections=("domains",),
    ),
    RESTORE_MARK := replace(
        ADDRESS_POLICY,
        description="the mark that defers mail during the restore of a cluster",
        patterns=("domains/restore",),
        treatments=Treatments(_SKIP, _SKIP, _SKIP, _SKIP),
    ),
    GATEWAY_SETTINGS := replace(
        DOMAIN_INDEXES,
        description="the address settings that gateways publish",
        patterns=("domains/gateway-settings",),
        collections=("domains",),
        read_only_roles=(),
    ),
    # ---- The web process
    WEB_RECORDS := DataKind(
        description="the records of the web process",
        patterns=("web/",),
        collections=("web", "web/admins", "web/links", "web/tokens", *WEB_REQUEST_COLLECTIONS),
        # A copy or a put could bring back a session, a token or an admin that has been revoked.
        treatments=Treatments(_SKIP, _SKIP, _SKIP, _SKIP),
        is_readable_with_provision=True,
        delete_permissions=("provision",),
        read_only_roles=("gateway",),
        web_access=WebAccess.READ_AND_WRITE,
        # An admin must be able to log in, in order to free space.
        full_disk=FullDiskPut.SMALL,
    ),
    WEB_SESSIONS := replace(
        WEB_RECORDS,
        description="the sessions of the web process",
        patterns=("web/sessions/",),
        collections=("web/sessions",),
    ),
    LOCKS := replace(
        WEB_RECORDS,
        description="the locks of administrative changes",
        patterns=("web/locks/",),
        collections=("web/locks",),
        write_permissions=("provision",),
    ),
    # ---- Web Push
    PUSH_SUBSCRIPTIONS := DataKind(
        description="the push subscriptions of JMAP, and in `$web` their VAPID key",
        patterns=("web/push/",),
        collections=("web/push",),
        # A copy would reveal the URL of a device, or bring back a subscription that has ended.
        treatments=Treatments(_SKIP, _SKIP, _SKIP, _SKIP),
        # A service would bypass the verification of a URL.
        read_only_roles=("service",),
        # A claim must be renewed, and its positions grow with the user's shares.
        full_disk=FullDiskPut.REPLACEMENT,
    ),
    # ---- Renames and restores
    JOURNAL := DataKind(
        description="the journal of a rename",
        patterns=("copy/journal/",),
        collections=("copy/journal",),
        treatments=Treatments(_SKIP, _SKIP, _SKIP, _SKIP),
    ),
    RESTORE_MARKERS := DataKind(
        description="the progress of restores",
        patterns=("restore/",),
        collections=("restore",),
        treatments=Treatments(_COPY, _SKIP, _SKIP, _SKIP),
    ),
    # ---- Data outside documents
    KEYWORD_SPELLINGS := DataKind(
        description="the letter case of keywords, which is stored in attributes of the INBOX",
        treatments=Treatments(_COPY, _ADD, _ADD, _ADD),
    ),
    PASSWORDS := DataKind(
        description="passwords",
        # `account export` and `account import` migrate them, apart from the mail.
        treatments=Treatments(_COPY, _ADD, _SKIP, _SKIP),
    ),
)
APPLICATION_DOCUMENTS: Final = DataKind(
    description="the documents of applications",
    treatments=Treatments(_COPY, _COPY, _COPY, _COPY),
    write_permissions=("modify",),
)


def _index_patterns() -> dict[str, list[tuple[str, DataKind]]]:
    """Group the patterns and their kinds by first segment, with the longest pattern first."""
    pairs = [(pattern, kind) for kind in KINDS for pattern in kind.patterns]
    pairs.sort(key=lambda pair: len(pair[0]), reverse=True)
    index: dict[str, list[tuple[str, DataKind]]] = {}
    for pattern, kind in pairs:
        segment = pattern.partition("/")[0]
        index.setdefault(segment, []).append((pattern, kind))
    return index


_PATTERNS: Final = _index_patterns()


def _exists_in(kind: DataKind, account_id: str) -> bool:
    return not kind.only_in_web_account or account_id == WEB_ACCOUNT


def get_kind(name: str, account_id: str = "") -> DataKind:
    """Return the kind of a document. Without an account, the answer holds for all but `$web`."""
    for pattern, kind in _PATTERNS.get(name.partition("/")[0], ()):
        is_match = name.startswith(pattern) if pattern.endswith("/") else name == pattern
        if is_match and _exists_in(kind, account_id):
            return kind
    return APPLICATION_DOCUMENTS


def list_kinds(prefix: str, account_id: str = "") -> list[DataKind]:
    """Return every kind of which a listing with a prefix can contain a document."""
    # No pattern contains NUL, so this name stands for all those without a more specific row.
    kinds = [get_kind(f"{prefix}\0", account_id)]
    for kind in KINDS:
        is_below = any(each.startswith(prefix) for each in kind.patterns)
        if is_below and _exists_in(kind, account_id):
            kinds.append(kind)
    return kinds


def get_reserved_collections(account_id: str, level: int) -> frozenset[str]:
    """Return the collections that do not count towards an account's limit at a feature level."""
    return _collect_reserved(level, is_web_account=account_id == WEB_ACCOUNT)


@functools.cache
def _collect_reserved(level: int, *, is_web_account: bool) -> frozenset[str]:
    account_id = WEB_ACCOUNT if is_web_account else ""
    return frozenset(
        collection
        for kind in KINDS
        if kind.collections_level <= level and _exists_in(kind, account_id)
        for collection in kind.collections
    )


def is_portable(name: str) -> bool:
    """Return whether an export writes a document as it is, and an import accepts it."""
    return get_kind(name).get_treatment(Operation.MIGRATE) is Treatment.COPY


def is_queued_mail(name: str) -> bool:
    """Return whether a document is the queue entry of an outgoing mail, as opposed to a chunk."""
    return get_kind(name) in (QUEUE, QUEUED_MAIL, SUBMITTED_MAIL) and name.count("/") == 2


def is_script_document(name: str) -> bool:
    """Return whether a document is a Sieve script or names the active script."""
    return get_kind(name) in (SCRIPTS, ACTIVE_SCRIPT)


def is_closed_to_services(name: str) -> bool:
    """Return whether the change of a document requires another role than `service`."""
    return "service" in get_kind(name).read_only_roles
