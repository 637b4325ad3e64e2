"""The commands of James's scripts that fail with mailraft, grouped by their reason.

Each command is named by its script and its tag. James runs the scripts named ACL* against Cyrus.
"""

REASONS = {
    "The owner always has all rights, which RFC 4314 section 2 allows.": (
        "ACLCommandsOnOwner a011",
        "ACLIntegrationRightA a004",
        "ACLIntegrationRightK a002",
        "ACLIntegrationWithoutRightK a001",
    ),
    "The script expects LISTRIGHTS to name a right that every user has, and there is none.": (
        "ACLCommandsOnOwner a012",
        "ACLCommandsOnOwner a014",
        "Rights a3",
    ),
    "The script expects \\Seen to be set without the right s, against RFC 4314 section 4.": (
        "ACLIntegrationCopyWithoutS a007",
        "ACLIntegrationRightI a007",
        "ACLIntegrationRightIT a007",
        "ACLIntegrationRightIW a007",
    ),
    "The script expects LISTRIGHTS to work without the right a, against RFC 4314 section 4.": (
        "ACLIntegrationWithoutRightA a004",
    ),
    "The script omits the space before RETURN, which RFC 5258 section 6 requires.": (
        "ListWithSharedMailbox b13",
        "ListWithSharedMailbox b15",
    ),
    "COPY does not carry \\Deleted, so that the next EXPUNGE does not destroy the copy.": (
        "ACLIntegrationCopyIT a007",
    ),
    "RENAME does not move a mailbox to another account.": (
        "ACLIntegrationRightK a003",
        "ACLIntegrationRightX a002",
        "RenameSharedMailbox a7",
        "RenameSharedMailbox a8",
    ),
    "RENAME creates missing superiors, as RFC 9051 section 6.3.6 recommends.": (
        "RenameSharedMailbox a12",
    ),
    "Negative rights are not supported. RFC 4314 section 2 makes them optional.": (
        "Rights a12",
        "Rights a13",
        "Rights a14",
    ),
    "The name of a personal mailbox may begin with #, which James reserves for namespaces.": (
        "SharedMailbox a005",
        "SharedMailbox a006",
    ),
}


def find_reason(command: str) -> str:
    """Return why a command is known to fail, or "" if it must pass."""
    return next((reason for reason, commands in REASONS.items() if command in commands), "")
