"""Follows the change feed of every shard, and posts each new message to a webhook as JSON.

A cursor is saved only after the webhook has accepted everything before it, so a restart misses no
mail. It can repeat some, which the receiver recognizes by the field `id`.
"""

import argparse
import asyncio
import json
import logging
import os
from contextlib import closing, suppress
from http.client import HTTPConnection, HTTPException, HTTPSConnection
from pathlib import Path
from urllib.parse import SplitResult, urlsplit

from mailraft.client import AsyncClient, MessageView, errors, get_incarnation
from mailraft.v1.change_pb2 import CHANGE_KIND_CREATED, ShardChange
from mailraft.v1.common_pb2 import OBJECT_TYPE_MESSAGE

log = logging.getLogger("webhook")

TIMEOUT_S, RETRY_MAX_S = 10, 60


async def follow_cluster(server: str, certs: Path, url: SplitResult, cursors: Path) -> None:
    async with AsyncClient(server, certs=certs) as mail, asyncio.TaskGroup() as tasks:
        shards = (await mail.cluster_map()).shards
        waiting = {each.id: each.origin.parent_shard for each in shards}

        def start_children(parent: int) -> None:
            for shard in [each for each in waiting if waiting[each] == parent]:
                del waiting[shard]
                tasks.create_task(follow_shard(shard))

        async def follow_shard(shard: int) -> None:
            cursor_file = cursors / f"shard-{shard}"
            while True:
                try:
                    # The client reopens a broken stream by itself.
                    async for response in mail.watch_shard(shard, load_cursor(cursor_file)):
                        start_children(shard)  # They have received their cursors by now.
                        for change in filter(is_new_message, response.changes):
                            await announce(mail, change, url)
                        await asyncio.to_thread(save_cursor, cursor_file, response.cursor)
                except errors.StateTooOldError as error:
                    if "child_shard" not in error.metadata:
                        raise
                    # The shard was split, and both sides continue from the same position.
                    child = int(error.metadata["child_shard"])
                    save_cursor(cursors / f"shard-{child}", error.metadata["child_cursor"])
                    save_cursor(cursor_file, error.metadata["cursor"])
                    waiting[child] = shard

        start_children(0)  # These shards were not split off another one.


def is_new_message(change: ShardChange) -> bool:
    return change.type == OBJECT_TYPE_MESSAGE and change.kind == CHANGE_KIND_CREATED


async def announce(mail: AsyncClient, change: ShardChange, url: SplitResult) -> None:
    """Post a message until the webhook accepts it, unless the message has been deleted."""
    delay_s = 1
    while True:
        try:
            return await asyncio.to_thread(post, url, await describe(mail, change))
        except (errors.MessageNotFoundError, errors.AccountNotFoundError):
            return None
        except (OSError, HTTPException, errors.MailraftError) as error:
            log.warning("cannot post message %s; retrying in %d s: %s", change.id, delay_s, error)
        await asyncio.sleep(delay_s)
        delay_s = min(2 * delay_s, RETRY_MAX_S)


async def describe(mail: AsyncClient, change: ShardChange) -> dict[str, str]:
    # An account that is deleted and created again uses the same message IDs.
    account_id, incarnation = change.account_id, get_incarnation(change.state)
    account = mail.for_incarnation(account_id, incarnation)
    message = await account.get_message(account_id, change.id, view=MessageView.FULL)
    return {
        "id": f"{account_id}/{incarnation}/{message.id}",
        "account_id": account_id,
        "message_id": message.id,
        "subject": message.derived.envelope.subject,
        "preview": message.derived.preview,
    }


def post(url: SplitResult, event: dict[str, str]) -> None:
    # urllib would follow a redirect without the body, and report success.
    connect = HTTPSConnection if url.scheme == "https" else HTTPConnection
    target = url._replace(scheme="", netloc="").geturl()
    with closing(connect(url.netloc, timeout=TIMEOUT_S)) as connection:
        connection.request("POST", target, json.dumps(event), {"Content-Type": "application/json"})
        status = connection.getresponse().status
    if not 200 <= status < 300:
        raise HTTPException(f"the webhook responded with status {status}")


def load_cursor(path: Path) -> str:
    """Return the saved cursor, or an empty one, which starts the feed at the present."""
    return path.read_text() if path.exists() else ""


def save_cursor(path: Path, cursor: str) -> None:
    """Replace the saved cursor, so that a crash leaves either the old one or the new one."""
    temporary = path.with_suffix(".new")
    with temporary.open("w") as file:
        file.write(cursor)
        file.flush()
        os.fsync(file)
    temporary.replace(path)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("url", type=urlsplit, help="the URL of the webhook")
    parser.add_argument("--server", default="127.0.0.1:7400", help="a router or a node")
    parser.add_argument("--certs", type=Path, default=".mailraft/certs", help="a directory")
    parser.add_argument("--cursors", type=Path, default="cursors", help="a directory")
    options = parser.parse_args()
    if options.url.scheme not in ("http", "https") or not options.url.netloc:
        parser.error("the URL must start with http://HOST or https://HOST")
    options.cursors.mkdir(parents=True, exist_ok=True)
    with suppress(KeyboardInterrupt):
        asyncio.run(follow_cluster(options.server, options.certs, options.url, options.cursors))


if __name__ == "__main__":
    main()
