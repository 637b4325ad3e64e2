"""Obtains the password or the OAuth token for an IMAP server, and logs in with it.

Neither is accepted as an argument, because other users can see the arguments of a process.
"""

from __future__ import annotations

import getpass
import os
import re
import sys
from dataclasses import dataclass, field
from pathlib import Path

from imapclient import IMAPClient
from imapclient.exceptions import LoginError

from mailraft.common import textfile
from mailraft.common.errors import FileError, SettingsError

PASSWORD_VARIABLE = "MAILRAFT_IMAP_PASSWORD"  # noqa: S105  # where it is, not what it is
TOKEN_VARIABLE = "MAILRAFT_IMAP_TOKEN"  # noqa: S105


@dataclass(frozen=True, slots=True)
class BearerToken:
    """An OAuth access token, or the file that holds it."""

    source: Path | str = field(repr=False)

    def read(self) -> str:
        """Return the token. A file is read for every login, so another program can renew it."""
        source = self.source
        try:
            text = source.read_text("utf-8-sig", "replace") if isinstance(source, Path) else source
        except OSError as error:
            raise FileError(f"cannot read {source}: {error.strerror}") from None
        if not re.fullmatch(r"[!#-~]+", text.strip()):
            where = source if isinstance(source, Path) else TOKEN_VARIABLE
            raise SettingsError(f"{where} must contain only the access token, on one line")
        return text.strip()


def obtain_secret(
    account_name: str, password_file: Path | None, token_file: Path | None
) -> str | BearerToken:
    """Return a password or a token from a file, else from the environment, else from a prompt."""
    if password_file and token_file:
        raise SettingsError("--password-file and --token-file cannot be combined", "omit one")
    if password_file:
        try:
            return textfile.read(password_file).rstrip("\n")
        except ValueError as error:
            raise SettingsError(f"{password_file} {error}") from None
    password, token_text = os.environ.get(PASSWORD_VARIABLE), os.environ.get(TOKEN_VARIABLE)
    if password and token_text and not token_file:
        raise SettingsError(f"{PASSWORD_VARIABLE} and {TOKEN_VARIABLE} are both set", "unset one")
    if source := token_file or token_text:
        token = BearerToken(source)
        token.read()  # Fail before the import creates anything.
        return token
    if password:
        return password
    if not sys.stdin.isatty():
        hint = f"set {PASSWORD_VARIABLE}, or use --password-stdin, --password-file or --token-file"
        raise SettingsError(f"no password was given for {account_name}", hint)
    return getpass.getpass(f"Password for {account_name}: ")


def log_in(client: IMAPClient, host: str, port: int, user: str, secret: str | BearerToken) -> None:
    """Log in with the best mechanism that the server offers. Raises LoginError."""
    if isinstance(secret, str):
        # AUTH=PLAIN supports non-ASCII credentials.
        login = client.plain_login if client.has_capability("AUTH=PLAIN") else client.login
        login(user, secret)
        return
    if client.has_capability("AUTH=OAUTHBEARER"):
        name = user.replace("=", "=3D").replace(",", "=2C")
        mechanism, start = "OAUTHBEARER", f"n,a={name},\x01host={host}\x01port={port}"
        acknowledgement = "\x01"
    elif client.has_capability("AUTH=XOAUTH2"):
        mechanism, start, acknowledgement = "XOAUTH2", f"user={user}", ""
    else:
        raise LoginError("it offers neither OAUTHBEARER nor XOAUTH2")
    # imapclient's own methods would answer an error challenge with the token again, instead of
    # with the acknowledgement of RFC 7628 section 3.2.3.
    responses = iter([f"{start}\x01auth=Bearer {secret.read()}\x01\x01", acknowledgement])
    client.sasl_login(mechanism, lambda _: next(responses, None))
