"""Creates the accounts to which the benchmarks log in.

This module also runs under other releases of mailraft, so it may use only released names.
"""

from __future__ import annotations

import bcrypt

from mailraft.client import AsyncClient

PASSWORD = "bench"  # noqa: S105  # The cluster is temporary.


async def create_login(mail: AsyncClient, account: str) -> None:
    """Create an account whose password hash is cheap, so that its cost is not measured."""
    await mail.create_account(account)
    await mail.set_password(account, bcrypt.hashpw(PASSWORD.encode(), bcrypt.gensalt(4)).decode())
