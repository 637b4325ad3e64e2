"""The Sieve extensions, and the list of all that the interpreter supports."""

from typing import Final

from mailraft.gateway.sieve.base_language import BASE_LANGUAGE
from mailraft.gateway.sieve.comparators import COMPARATORS
from mailraft.gateway.sieve.definitions import Extension
from mailraft.gateway.sieve.extensions.envelope import ENVELOPE
from mailraft.gateway.sieve.extensions.environment import ENVIRONMENT
from mailraft.gateway.sieve.extensions.ihave import IHAVE
from mailraft.gateway.sieve.extensions.imap4flags import IMAP4FLAGS
from mailraft.gateway.sieve.extensions.include import INCLUDE
from mailraft.gateway.sieve.extensions.mailboxes import FILEINTO, MAILBOX, MAILBOX_ID, SPECIAL_USE
from mailraft.gateway.sieve.extensions.reject import EREJECT, REJECT
from mailraft.gateway.sieve.extensions.variables import VARIABLES

EXTENSIONS: Final = (
    BASE_LANGUAGE,
    ENVELOPE,
    ENVIRONMENT,
    EREJECT,
    FILEINTO,
    IHAVE,
    IMAP4FLAGS,
    INCLUDE,
    MAILBOX,
    MAILBOX_ID,
    REJECT,
    SPECIAL_USE,
    VARIABLES,
    # The following extensions only enable tags, comparators or the syntax of strings.
    Extension("copy"),
    Extension("encoded-character"),
    Extension("regex"),
    Extension("relational"),
    Extension("subaddress"),
    *(Extension(f"comparator-{name}") for name in COMPARATORS),
)

# These are the names that a script can require, and that ManageSieve announces.
CAPABILITIES: Final = tuple(sorted(each.capability for each in EXTENSIONS if each.capability))
