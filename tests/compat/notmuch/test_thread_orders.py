"""Checks that real mail forms the same threads in every order, and compares them with notmuch's.

MAILRAFT_THREAD_CORPUS lists the corpora, separated by colons. The default is the bundled mail.
"""

import asyncio
import email
import json
import os
import random
import shutil
import subprocess
from collections import defaultdict
from pathlib import Path

import pytest

from imap_gateway import run_single_node
from mailraft.accounts.renaming.account import rename_account
from mailraft.client import AsyncClient
from mailraft.migrate.corpus import Corpus, default_path
from mailraft.node.mailstore.messages.threads import compute_keys
from mailraft.node.services.mime.derive import derive

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

CORPORA = (os.environ.get("MAILRAFT_THREAD_CORPUS") or str(default_path())).split(os.pathsep)
BATCH_MESSAGES = 100


@pytest.fixture(params=CORPORA, ids=lambda each: Path(each).name)
def raws(request):
    """Return the distinct messages of a corpus in date order."""
    distinct = dict.fromkeys(each.raw for each in Corpus(Path(request.param)) if each.raw)
    return sorted(distinct, key=lambda each: derive(each).envelope.sent_time_ms)


@pytest.fixture
async def client(tmp_path):
    """Yield a client of a new node."""
    async with (
        run_single_node(tmp_path / "node") as address,
        AsyncClient(address, insecure=True, deadline_s=60) as client,
    ):
        yield client


async def store(client, account, raws):
    """Append messages to a new account in order, spread over two mailboxes."""
    await client.create_account(account)
    sent = await client.create_mailbox(account, "Sent")
    for start in range(0, len(raws), BATCH_MESSAGES):
        appended = await client.append(account, raws[start : start + BATCH_MESSAGES])
        ids = [each.message_id for each in appended[::2]]
        await client.move_messages(account, ids, sent.id, source="INBOX")


async def read_partition(client, account, raws):
    """Return the threads of an account, each as a set of positions in `raws`."""
    positions = {raw: number for number, raw in enumerate(raws)}
    threads = defaultdict(set)
    async for each in client.iter_search(account, page_size=1_000):
        threads[each.thread_id].add(positions[await client.fetch_body(account, each.id)])
    return set(map(frozenset, threads.values()))


def run_notmuch(directory, raws):
    """Return the threads that notmuch finds, each as a set of positions in `raws`."""
    mail = directory / "mail"
    mail.mkdir(parents=True)
    for number, raw in enumerate(raws):
        (mail / str(number)).write_bytes(raw)
    config = directory / "config"
    config.write_text(f"[database]\npath={mail}\n")

    def run(*arguments):
        command = ["notmuch", f"--config={config}", *arguments]
        return subprocess.run(command, check=True, capture_output=True).stdout

    def walk(replies):
        for message, children in replies:
            yield from (int(Path(each).name) for each in message["filename"])
            yield from walk(children)

    run("new")
    threads = json.loads(run("show", "--format=json", "--body=false", "*"))
    return {frozenset(walk(each)) for each in threads}


def rewrite_ids(number, raw):
    """Return a message that has the IDs by which mailraft threads `raw`, in standard syntax."""
    references = "\n ".join(f"<{each}@key>" for each in compute_keys(derive(raw)))
    return f"Subject: {number}\nMessage-ID: <{number}@own>\nReferences: {references}\n\n".encode()


def print_differences(title, threads, others, raws):
    """Print the first message of each part into which `others` divide one of `threads`."""
    for thread in sorted(threads - others, key=min):
        parts = sorted((thread & each for each in others if thread & each), key=min)
        if len(parts) > 1:
            print(f"{title} parts of {[len(each) for each in parts]} messages:")
            for part in parts:
                header = email.message_from_bytes(raws[min(part)])
                names = ("Message-ID", "In-Reply-To", "References")
                print("   ", {name: str(header[name]) for name in names if name in header})


async def test_every_order_and_a_rename_give_the_same_threads(client, raws):
    """The threads are the same in date order, reversed, shuffled and after a rename."""
    seed = int(os.environ.get("SEED") or random.randrange(1 << 32))
    orders = {
        "dated": raws,
        "reversed": raws[::-1],
        "shuffled": random.Random(seed).sample(raws, len(raws)),
    }
    partitions = {}
    for account, ordered in orders.items():
        await store(client, account, ordered)
        partitions[account] = await read_partition(client, account, raws)
    await rename_account(client, "dated", "renamed")
    partitions["renamed"] = await read_partition(client, "renamed", raws)
    counts = {account: len(threads) for account, threads in partitions.items()}
    print(f"\nseed {seed}, {len(raws)} messages, threads: {counts}")
    assert sum(map(len, partitions["dated"])) == len(raws)
    for account, threads in partitions.items():
        assert threads == partitions["dated"], account


@pytest.mark.skipif(not shutil.which("notmuch"), reason="notmuch is not installed")
async def test_notmuch_differs_only_in_the_parsing_of_ids(client, raws, tmp_path):
    """Given the IDs that mailraft reads from each header, notmuch finds the same threads."""
    await store(client, "reversed", raws[::-1])
    ours = await read_partition(client, "reversed", raws)
    theirs = await asyncio.to_thread(run_notmuch, tmp_path / "original", raws)
    print(f"\n{len(ours)} threads, {len(theirs)} in notmuch, {len(ours & theirs)} identical")
    print(f"notmuch ignored {len(raws) - sum(map(len, theirs))} messages")
    print_differences("Only mailraft joins", ours, theirs, raws)
    print_differences("Only notmuch joins", theirs, ours, raws)
    rewritten = [rewrite_ids(number, raw) for number, raw in enumerate(raws)]
    assert await asyncio.to_thread(run_notmuch, tmp_path / "rewritten", rewritten) == ours
