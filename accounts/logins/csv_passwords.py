"""Tells the plaintext passwords in a table of accounts from hashes, locks and placeholders.

Any other value that passed for plaintext would admit everybody who knows that value. A cell that
may be something else therefore needs the prefix {PLAIN}. No list of patterns is complete, so the
admin can state the scheme of the column, and is warned if plaintext was only assumed. No message
quotes a cell.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Final, NamedTuple

from mailraft.accounts.logins.csv_columns import CsvHeader, fold_word
from mailraft.accounts.logins.passwords import PLAIN, is_of_default_scheme
from mailraft.passwords import hashes

_SCHEME: Final = re.compile(r"\{([\w-]{1,20})(\.\w{1,20})?\}")
_PLAINTEXT_SCHEMES: Final = ("PLAIN", "CLEAR", "CLEARTEXT")
_CRYPT_HASH: Final = re.compile(r"\$[0-9a-z-]{1,12}\$\S{20,}")
_DES_HASH: Final = re.compile(r"[./0-9A-Za-z]{12}[.26AEIMQUYcgkosw]")
_DES_HASHES_MIN: Final = 3  # A quarter of all random passwords with 13 characters have this form.
# Generated passwords can have these forms too, so each pair has the form of the hash, and a similar
# form that no such hash has. A cell of the second form shows that the column is generated.
_SHORT_HASHES: Final = (
    (
        re.compile(rf"(?=.(?:.*[A-Z]){{2}}|.*[./]){_DES_HASH.pattern}"),  # Words have few capitals.
        re.compile(r"[./0-9A-Za-z]{12}[^.26AEIMQUYcgkosw]"),
    ),
    (
        re.compile(r"(?i)(?=.*[a-f])(?:[0-7][0-9a-f]{7}){2}"),  # This is MySQL's OLD_PASSWORD().
        re.compile(r"(?i)(?!(?:[0-7].{7}){2})[0-9a-f]{16}"),
    ),
)
_UNLABELLED_HASH: Final = re.compile(
    r"""(?ix) [!*\#']* (?:
        (?:0x|\\x|\w+:)? [0-9a-f]{32,} (?:[:$]\S+)?  # A hexadecimal digest can have a salt.
        | (?=(?:.{4}){6,}$) [a-z0-9+/]+ ={1,2}  # A digest in base64 has at least 16 bytes.
        | (?-i: (?=.*[a-z]) (?=.*[A-Z]) ) [a-z0-9+/]{32,}  # With a salt, it may need no padding.
        | (?:pbkdf2|argon2|bcrypt|scrypt|crypt|sha\d|md5) [\w:-]* \$ \S{10,}
        | \$ [\w,=-]{1,30} \$ \S{20,}
    )"""
)
_CRYPT_PREFIX: Final = r"\$(?:[1567]|2[abxy]?|g?y|sha1|apr1|argon2i?d?)\$"
_KNOWN_SCHEME: Final = "|".join((*hashes.SCHEMES, *_PLAINTEXT_SCHEMES))
# A narrow column truncates a hash, and admins lock a user by writing anything before it.
_DAMAGED_HASH: Final = re.compile(
    rf"^\W*{_CRYPT_PREFIX}|{_CRYPT_PREFIX}\S{{20}}|\{{(?i:{_KNOWN_SCHEME})\b"
    # A script may have written the scheme with other delimiters than a pair of braces.
    rf"|^\W*(?i:(?:{_KNOWN_SCHEME})(?:\.\w+)?)(?:[\])>}}]|[: ]\S{{13}})"
)
# `passwd -l` locks a user by putting "!" before the hash.
_LOCK: Final = re.compile(rf"!+(?={_SCHEME.pattern}|{_CRYPT_HASH.pattern}$)")
# Exports hide a password behind asterisks, and a shadow file has "!" for a user without one.
# Django, and therefore Modoboa, stores "!" and 40 random characters for such a user.
_NO_PASSWORD: Final = re.compile(r"[*!]*|![A-Za-z0-9]{40}")
_MASK: Final = re.compile(
    r"(?i)[\W_]{1,3}|([\W_x])(?: ?\1)*|[<\[(][a-z _-]+[>\])]|\*+[a-z _-]+\*+|\[BLOB.*\]"
)
_PLACEHOLDER: Final = re.compile(
    r"(?:password|account)?(?:null|nil|none|nan?|n|np|lk|0|no|yes|true|false|empty|blank|unset"
    r"|undefined|unknown|unchanged|same|tb[ad]|todo|not(?:set|available|applicable|required)"
    r"|no(?:pass(?:word)?|login|change)|b?locked|disabled|deactivated|inactive|suspended|expired"
    r"|deleted|removed|invalid|hidden|redacted|masked|encrypted|hashed|(?:auto)?generated?|auto"
    r"|random|resource|external|ldap|sso|saml|oidc|oauth2?|kein(?:e?s)?|gesperrt|unbekannt"
    r"|systemsecuritysecurestring|systembyte|ka|keineangaben?|entfällt|sameas(?:above|before))"
    r"|(?:see|siehe|ask|in|im|from|via|per|by)(?:the)?(?:vault|safe|tresor|keepass|bitwarden"
    r"|1password|lastpass|passwordmanager|above|below|oben|unten|e?mail|sms|letter|brief|phone"
    r"|ticket|notes?|admin|it|helpdesk|user)"
)
_ROUNDED_NUMBER: Final = re.compile(
    r"\d(?:[.,]\d+)?E\+\d+|Err:\d{3}|#(?:NAME\?|N/A|NV|(?:VALUE|REF|NUM|DIV/0|ERROR|WERT|BEZUG)!)"
)
_HASH_FUNCTIONS: Final = {"md5": "{PLAIN-MD5}", "sha1": "{SHA1.HEX}", "crypt": "{CRYPT}"}


class CellPassword(NamedTuple):
    """A password in plaintext or a hash in Dovecot's form. Its text is empty if there is none."""

    text: str
    is_plaintext: bool = False
    is_placeholder: bool = False
    is_assumed: bool = False  # Nothing states that the text is plaintext.


def remove_lock(cell: str) -> str:
    """Return a cell without the exclamation marks that lock its hash, if it has any."""
    match = _LOCK.match(cell)
    return cell[match.end() :] if match else cell


def is_hash_column(header: CsvHeader, cells: Iterable[str]) -> bool:
    """Return whether the column Password holds hashes, so that a bare word in it is a marker."""
    if header.is_mailbox_table:
        return True
    values = [
        remove_lock(each)
        for each in cells
        if not (_NO_PASSWORD.fullmatch(each) or is_placeholder(each))
    ]
    hash_count = sum(map(_is_labelled_hash, values))
    # A query that selects only some columns of the table `mailbox` still has this heading.
    if hash_count and (header.is_from_server or "username" in header.headings):
        return True
    if len(set(values)) >= _DES_HASHES_MIN and all(map(_DES_HASH.fullmatch, values)):
        return True
    hash_count += sum(bool(_UNLABELLED_HASH.fullmatch(each)) for each in values)
    return hash_count > len(values) / 2


def has_generated_passwords(cells: Iterable[str]) -> bool:
    """Return whether a column has random passwords, of which some resemble a short hash."""
    return any(other.fullmatch(cell) for cell in cells for _, other in _SHORT_HASHES)


def parse_password(
    cell: str,
    hash_function: str,
    *,
    is_hash: bool,
    default_scheme: str = "",
    is_generated: bool = False,
) -> CellPassword:
    """Return the password in a cell, or raise ValueError.

    `hash_function` is the cell of Google Workspace's column, and `default_scheme` is what the admin
    has stated. `is_hash` and `is_generated` describe the other cells of the column.
    """
    if _NO_PASSWORD.fullmatch(cell):
        return CellPassword("")
    if match := _SCHEME.match(cell):
        scheme = match[1].upper()
        if scheme in _PLAINTEXT_SCHEMES and not match[2]:
            return CellPassword(cell[match.end() :], is_plaintext=True)
        if scheme not in hashes.SCHEMES:
            raise ValueError(
                "the password begins with an unsupported scheme in braces; if it is no hash, "
                "write {PLAIN} before it"
            )
        return CellPassword(cell)
    if _ROUNDED_NUMBER.fullmatch(cell):
        raise ValueError(
            "a spreadsheet program has read the password as a number or a formula; format the "
            "column as text, and enter the password again"
        )
    if is_placeholder(cell):
        return CellPassword("", is_placeholder=True)
    if hash_function:
        prefix = _HASH_FUNCTIONS.get(hash_function.lower().replace("-", ""))
        if prefix is None:
            raise ValueError("the password hash function must be MD5, SHA-1 or crypt")
        return CellPassword(prefix + cell)
    if _CRYPT_HASH.fullmatch(cell) and not is_of_default_scheme(cell, default_scheme):
        return CellPassword(cell)
    return _parse_bare_value(cell, default_scheme, is_hash=is_hash, is_generated=is_generated)


def _parse_bare_value(
    cell: str, default_scheme: str, *, is_hash: bool, is_generated: bool
) -> CellPassword:
    if default_scheme not in ("", PLAIN):
        return CellPassword(f"{{{default_scheme}}}{cell}")
    if _DAMAGED_HASH.search(cell):
        raise ValueError(
            "the password seems to be a truncated or altered hash; if it is no hash, write "
            "{PLAIN} before it"
        )
    advice = "write the scheme before it, such as {PLAIN-MD5}, or {PLAIN} if it is no hash"
    if not default_scheme and _UNLABELLED_HASH.fullmatch(cell):
        raise ValueError(f"the password seems to be a hash without a scheme; {advice}")
    if is_hash:
        raise ValueError(f"the password has no scheme, but its column is for hashes; {advice}")
    if default_scheme:
        return CellPassword(cell, is_plaintext=True)
    if not is_generated and any(form.fullmatch(cell) for form, _ in _SHORT_HASHES):
        raise ValueError(f"the password may be a DES or MySQL hash without a scheme; {advice}")
    return CellPassword(cell, is_plaintext=True, is_assumed=True)


def is_placeholder(cell: str) -> bool:
    """Return whether a value stands for a missing or hidden password, as "n/a" does."""
    return bool(_MASK.fullmatch(cell) or _PLACEHOLDER.fullmatch(fold_word(cell)))


def _is_labelled_hash(cell: str) -> bool:
    if match := _SCHEME.match(cell):
        return match[1].upper() not in _PLAINTEXT_SCHEMES
    return bool(_CRYPT_HASH.fullmatch(cell))
