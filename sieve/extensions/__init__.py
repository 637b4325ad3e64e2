"""The Sieve extensions, and the list of all that the interpreter supports."""

from typing import Final

from mailraft.sieve.base_language import BASE_LANGUAGE
from mailraft.sieve.comparators import COMPARATORS
from mailraft.sieve.definitions import Extension
from mailraft.sieve.extensions.body import BODY
from mailraft.sieve.extensions.date import DATE
from mailraft.sieve.extensions.duplicate import DUPLICATE
from mailraft.sieve.extensions.editheader import EDITHEADER
from mailraft.sieve.extensions.enotify import ENOTIFY
from mailraft.sieve.extensions.envelope import ENVELOPE
from mailraft.sieve.extensions.environment import ENVIRONMENT
from mailraft.sieve.extensions.foreverypart import EXTRACTTEXT, FOREVERYPART
from mailraft.sieve.extensions.ihave import IHAVE
from mailraft.sieve.extensions.imap4flags import IMAP4FLAGS, IMAPFLAGS
from mailraft.sieve.extensions.include import INCLUDE
from mailraft.sieve.extensions.mailboxes import FILEINTO, MAILBOX, MAILBOX_ID, SPECIAL_USE
from mailraft.sieve.extensions.notify import NOTIFY
from mailraft.sieve.extensions.reject import EREJECT, REJECT
from mailraft.sieve.extensions.spamtest import SPAMTEST, SPAMTEST_PLUS, VIRUSTEST
from mailraft.sieve.extensions.vacation import VACATION, VACATION_SECONDS
from mailraft.sieve.extensions.variables import VARIABLES

EXTENSIONS: Final = (
    BASE_LANGUAGE,
    BODY,
    DATE,
    DUPLICATE,
    EDITHEADER,
    ENOTIFY,
    ENVELOPE,
    ENVIRONMENT,
    EREJECT,
    EXTRACTTEXT,
    FILEINTO,
    FOREVERYPART,
    IHAVE,
    IMAP4FLAGS,
    IMAPFLAGS,
    INCLUDE,
    MAILBOX,
    MAILBOX_ID,
    NOTIFY,
    REJECT,
    SPAMTEST,
    SPAMTEST_PLUS,
    SPECIAL_USE,
    VACATION,
    VACATION_SECONDS,
    VARIABLES,
    VIRUSTEST,
    # The following extensions only enable tags, comparators or the syntax of strings.
    Extension("copy"),
    Extension("encoded-character"),
    Extension("index"),
    Extension("mime"),
    Extension("regex"),
    Extension("relational"),
    Extension("subaddress"),
    *(Extension(f"comparator-{name}") for name in COMPARATORS),
)

# A script can require all of these names together.
CAPABILITIES: Final = tuple(
    sorted(each.capability for each in EXTENSIONS if each.capability and not each.replaced_by)
)
# A script can require one of these names instead of its successor.
DEPRECATED_CAPABILITIES: Final = tuple(each.capability for each in EXTENSIONS if each.replaced_by)
