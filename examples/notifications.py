"""Sends the rows of an SQLite table as mail, and records which of them have failed.

An application inserts rows into `outbox`. The service uses only the generated gRPC stubs, and can
be killed at any time: it stores a request ID before it sends, and a failure together with the
feed's cursor. It therefore repeats no mail, and neither misses nor repeats a failure.

If the account is renamed, the service stops at its next mail. Start it again with the new name.
"""

import argparse
import asyncio
import secrets
import sqlite3
import sys
import time
from contextlib import closing, suppress
from pathlib import Path

import grpc

from mailraft.v1 import change_pb2, feed_pb2, feed_pb2_grpc, submission_pb2, submission_pb2_grpc

SCHEMA = """
PRAGMA journal_mode = WAL;
CREATE TABLE IF NOT EXISTS outbox (id INTEGER PRIMARY KEY, email, subject, text, request_id, reply);
CREATE INDEX IF NOT EXISTS unsent ON outbox (id) WHERE reply IS NULL;
CREATE TABLE IF NOT EXISTS failures (outbox_id INTEGER, cause, status_code, detail);
CREATE TABLE IF NOT EXISTS feed AS SELECT '' AS cursor;
CREATE TABLE IF NOT EXISTS followed (id INTEGER PRIMARY KEY, account);
"""
# The feed starts at the present, so no mail may leave before its first cursor is stored.
NEXT_BATCH = """
UPDATE outbox SET request_id = coalesce(request_id, make_request_id())
WHERE id IN (SELECT id FROM outbox, feed WHERE reply IS NULL AND cursor != '' ORDER BY id LIMIT 64)
RETURNING id, email, subject, text, request_id
"""
CAUSES = [f"CHANGE_CAUSE_SUBMISSION_{each}" for each in ("FAILED", "EXPIRED", "COMPLAINT")]
TEMPORARY_CODES = (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.DEADLINE_EXCEEDED)


def make_request_id() -> bytes:
    data = bytearray((time.time_ns() // 1_000_000).to_bytes(6) + secrets.token_bytes(10))
    data[6] = 0x70 | data[6] & 0x0F  # The version of the UUID.
    data[8] = 0x80 | data[8] & 0x3F  # Its variant.
    return bytes(data)


async def wait_for_retry(error: grpc.aio.AioRpcError) -> bool:
    """Wait until a failed call may be repeated, or return False if its error is permanent."""
    delay_ms = error.trailing_metadata().get("grpc-retry-pushback-ms")
    if delay_ms is None and error.code() not in TEMPORARY_CODES:
        return False
    print("retrying:", error.details(), file=sys.stderr)
    await asyncio.sleep(max(int(delay_ms or 0) / 1000, 1))
    return True


def record_failure(db: sqlite3.Connection, event: feed_pb2.FeedEvent) -> None:
    labels = event.submission.labels
    row_id = labels.get("outbox_id")
    # A new account with the old name may number its own mail in the same way.
    query = "SELECT 1 FROM outbox WHERE id = ? AND lower(hex(request_id)) = ?"
    if "request" in labels and not db.execute(query, (row_id, labels["request"])).fetchone():
        return
    status = event.submission.recipient
    failure = (row_id, change_pb2.ChangeCause.Name(event.cause), status.status_code, status.detail)
    db.execute("INSERT INTO failures VALUES (?, ?, ?, ?)", failure)


async def follow_feed(channel: grpc.aio.Channel, db: sqlite3.Connection, account: str) -> None:
    with db:  # The cursor belongs to the first name, from which the feed follows renames.
        db.execute("INSERT OR IGNORE INTO followed VALUES (1, ?)", [account])
    [followed] = db.execute("SELECT account FROM followed").fetchone()
    request = feed_pb2.WatchFeedRequest(filter={"causes": CAUSES, "account_ids": [followed]})
    while True:
        [request.cursor] = db.execute("SELECT cursor FROM feed").fetchone()
        try:
            async for response in feed_pb2_grpc.FeedServiceStub(channel).WatchFeed(request):
                with db:
                    for event in response.events:
                        record_failure(db, event)
                    db.execute("UPDATE feed SET cursor = ?", [response.cursor])
        except grpc.aio.AioRpcError as error:
            if not await wait_for_retry(error):
                raise


async def send(stub: submission_pb2_grpc.SubmissionServiceStub, account: str, row: tuple) -> str:
    """Submit one row, and return OK or the reason for its refusal, such as RECIPIENT_SUPPRESSED."""
    row_id, email, subject, text, request_id = row
    request = submission_pb2.SendMessageRequest(
        account_id=account,
        request_id=request_id,
        fields={"to": [{"email": email}], "subject": subject, "text": text},
        labels={"outbox_id": str(row_id), "request": request_id.hex()},
        skip_sent_copy=True,  # The account keeps neither copies nor bounces.
    )
    while True:
        try:
            await stub.SendMessage(request, timeout=60)
            return "OK"
        except grpc.aio.AioRpcError as error:
            if error.code() is grpc.StatusCode.NOT_FOUND:
                raise  # The account was renamed or deleted, so the row stays unsent.
            if not await wait_for_retry(error):
                return error.trailing_metadata().get("x-mailraft-reason") or error.code().name


async def send_outbox(channel: grpc.aio.Channel, db: sqlite3.Connection, account: str) -> None:
    stub = submission_pb2_grpc.SubmissionServiceStub(channel)
    request = submission_pb2.UpdateSuppressionListRequest(account_id=account, enabled=True)
    request.request_id = make_request_id()
    await stub.UpdateSuppressionList(request, timeout=60, wait_for_ready=True)
    while True:
        with db:
            rows = db.execute(NEXT_BATCH).fetchall()
        replies = await asyncio.gather(*(send(stub, account, row) for row in rows))
        with db:
            for reply, row in zip(replies, rows, strict=True):
                db.execute("UPDATE outbox SET reply = ? WHERE id = ?", (reply, row[0]))
        await asyncio.sleep(0 if rows else 0.2)


async def serve(options: argparse.Namespace, db: sqlite3.Connection) -> None:
    db.executescript(SCHEMA)
    db.create_function("make_request_id", 0, make_request_id)
    files = ("ca.pem", f"{options.name}.key", f"{options.name}.pem")
    tls = grpc.ssl_channel_credentials(*((options.certs / each).read_bytes() for each in files))
    settings = [
        ("grpc.ssl_target_name_override", "mailraft"),
        # Pings detect a server that is frozen or has lost power.
        ("grpc.keepalive_time_ms", 6_000),
        ("grpc.keepalive_timeout_ms", 2_000),
        ("grpc.http2.ping_timeout_ms", 2_000),
        ("grpc.http2.max_pings_without_data", 0),
    ]
    async with grpc.aio.secure_channel(options.server, tls, settings) as channel:
        arguments = (channel, db, options.account)
        await asyncio.gather(follow_feed(*arguments), send_outbox(*arguments))


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("account", help="the account that sends the mail")
    parser.add_argument("database", type=Path, help="the SQLite file")
    parser.add_argument("--server", default="127.0.0.1:7400", help="a router or a node")
    parser.add_argument("--certs", type=Path, default=".mailraft/certs", help="a directory")
    parser.add_argument("--name", default="client", help="the name of the certificate")
    parsed = parser.parse_args()
    with (
        suppress(KeyboardInterrupt),
        closing(sqlite3.connect(parsed.database, timeout=60)) as database,
    ):
        asyncio.run(serve(parsed, database))
