"""Stores the address settings of the gateways, so that commands need no options for them.

`mailraft setup` cannot store them, because it runs before the cluster exists. They create no domain
and change no policy, so the restart of a gateway never undoes the change of an administrator.
"""

from __future__ import annotations

import asyncio
import logging
from typing import Final

from mailraft.accounts.domains.records import PublishedSettings
from mailraft.accounts.domains.store import DomainStore
from mailraft.accounts.domains.table import AddressOverrides
from mailraft.client import AsyncClient, errors

log = logging.getLogger(__name__)

RETRY_S: Final = 5.0


async def publish_settings(client: AsyncClient, overrides: AddressOverrides) -> None:
    """Store a gateway's settings as soon as the cluster is available and has been upgraded."""
    settings = PublishedSettings(
        domains=tuple(overrides.domains),
        recipient_delimiter=overrides.delimiter.characters if overrides.delimiter else None,
        share_across_domains=overrides.share_across_domains,
    )
    while True:
        try:
            await DomainStore(client).publish(settings)
        except (errors.InvalidArgumentError, errors.PermissionDeniedError) as error:
            log.warning("cannot publish the address settings: %s", error)
            return
        except errors.MailraftError:
            await asyncio.sleep(RETRY_S)
        else:
            return
