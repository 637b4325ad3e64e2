"""Posts each message that is delivered to any account to a webhook as JSON.

The cursor is saved only after the webhook has accepted everything before it, so a restart misses no
mail. It can repeat some, which the receiver recognizes by the field `id`.

If the message can no longer be read, its subject and preview are empty, and the field `error` has
the reason. ACCOUNT_NOT_FOUND can mean that the mail is in a renamed account, under another ID.
"""

import argparse
import json
import logging
import os
import time
from contextlib import closing, suppress
from http.client import HTTPConnection, HTTPException, HTTPSConnection
from pathlib import Path
from urllib.parse import SplitResult, urlsplit

from mailraft.client import ChangeCause, Client, MessageView, errors
from mailraft.v1.feed_pb2 import FeedEvent

log = logging.getLogger("webhook")

TIMEOUT_S = 10
RETRY_S = 2


def follow(mail: Client, url: SplitResult, cursor_file: Path) -> None:
    cursor = cursor_file.read_text() if cursor_file.exists() else ""
    for response in mail.watch_feed(cursor, causes=[ChangeCause.DELIVERED]):
        for event in response.events:
            announce(mail, event, url)
        save_cursor(cursor_file, response.cursor)


def announce(mail: Client, event: FeedEvent, url: SplitResult) -> None:
    """Post a message until the webhook accepts it."""
    while True:
        try:
            return post(url, describe(mail, event))
        except (OSError, HTTPException, errors.MailraftError) as error:
            log.warning("cannot post message %s; retrying: %s", event.message_id, error)
        time.sleep(RETRY_S)


def describe(mail: Client, event: FeedEvent) -> dict[str, str]:
    fields = {
        "id": f"{event.account_id}/{event.incarnation}/{event.message_id}",
        "account_id": event.account_id,
        "message_id": event.message_id,
    }
    account = mail.for_incarnation(event.account_id, event.incarnation)
    try:
        message = account.get_message(event.account_id, event.message_id, view=MessageView.FULL)
    except (errors.MessageNotFoundError, errors.AccountNotFoundError) as error:
        log.warning("posting %s without its content: %s", fields["id"], error)
        return fields | {"subject": "", "preview": "", "error": error.name}
    derived = message.derived
    return fields | {"subject": derived.envelope.subject, "preview": derived.preview}


def post(url: SplitResult, event: dict[str, str]) -> None:
    # urllib would follow a redirect without the body, and report success.
    connect = HTTPSConnection if url.scheme == "https" else HTTPConnection
    target = url._replace(scheme="", netloc="").geturl()
    with closing(connect(url.netloc, timeout=TIMEOUT_S)) as connection:
        connection.request("POST", target, json.dumps(event), {"Content-Type": "application/json"})
        status = connection.getresponse().status
    if not 200 <= status < 300:
        raise HTTPException(f"the webhook responded with status {status}")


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
    if any(options.cursors.glob("shard-*")):
        log.warning("ignoring the cursors of an earlier release, %s/shard-*", options.cursors)
    with suppress(KeyboardInterrupt), Client(options.server, certs=options.certs) as mail:
        follow(mail, options.url, options.cursors / "feed")


if __name__ == "__main__":
    main()
