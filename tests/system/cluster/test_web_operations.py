"""Tests the web records and the expiry of mail with imports, splits, renames and restores."""

from __future__ import annotations

import asyncio
import os
import smtplib
import subprocess
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import aiohttp
import pytest
from tests.system.faults.clocks import faketime_library, prepare_faketime

import waiting
from commands import COMMAND
from local_up import DEADLINE_S, invoke, invoke_json, log_in, run_up
from mailraft.wire.slots import SLOTS, compute_slot
from web_site import PASSWORD, WebVisitor

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

ANN, BOB = "ann@mine.test", "bob@mine.test"


async def run(line: str) -> str:
    """Run a command that must succeed, and return its output."""
    return (await asyncio.to_thread(invoke, line)).output


def count_messages(up: dict[str, Any], user: str, mailbox: str) -> int:
    """Return the number of messages that an IMAP client sees in a mailbox."""
    with log_in(up["imap"], user, PASSWORD) as imap:
        return int(imap.select(mailbox)[1][0])


wait_until = partial(waiting.block_until, within_s=DEADLINE_S, poll_s=0.5)


async def check_forwarding(up: dict[str, Any], api: WebVisitor) -> None:
    """Check that LMTP stores a message, even if only an MTA could forward it."""
    for target, expected in ((BOB, [0, 1]), ("away@example.net", [1, 1])):
        body = {"targets": [target], "keep_copy": False}
        assert (await api.send("PUT", f"/accounts/{ANN}/forwarding", json=body)).status < 300
        host, port = up["lmtp"].split(":")
        with smtplib.LMTP(host, int(port), "client", timeout=DEADLINE_S) as lmtp:
            lmtp.sendmail("", ["ann+tag@mine.test"], f"Subject: {target}\r\n\r\n")
        assert [count_messages(up, each, "INBOX") for each in (ANN, BOB)] == expected


async def check_password_change(up: dict[str, Any], api: WebVisitor) -> None:
    """Check that a new password closes the IMAP connection that used the old one."""
    with log_in(up["imap"], BOB, PASSWORD) as imap:
        await api.send("PUT", f"/accounts/{BOB}/password", json={"password": "another secret"})
        assert imap.readline().startswith(b"* BYE")
        assert not imap.read(1)


async def test_web_records(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A split keeps sessions, admins and tokens, and no export, restore or rename copies them."""
    monkeypatch.chdir(tmp_path)
    store = f"--store {tmp_path}/backup"
    with run_up(tmp_path, 1, web=True) as up:
        async with aiohttp.ClientSession(cookie_jar=aiohttp.DummyCookieJar()) as http:
            token = (await asyncio.to_thread(invoke_json, "token create billing"))["token"]
            api = WebVisitor(http, f"{up['web']}/api/v1", {"Authorization": f"Bearer {token}"})
            for name in (ANN, BOB):
                await api.send("POST", "/accounts", json={"id": name, "password": PASSWORD})
            await check_forwarding(up, api)
            await check_password_change(up, api)
            await run(f"admin add {BOB} --domain mine.test")
            user = WebVisitor(http, up["web"])
            await user.post("/login", name=ANN, password=PASSWORD)

            await run("shard split s1 --wait")
            assert (await user.get("/account/forwarding")).status == 200
            assert [e["id"] for e in (await api.get("/accounts")).json()["items"]] == [ANN, BOB]
            assert BOB in await run("admin list")
            await run("mail export --all export")
            assert "web" not in str(await asyncio.to_thread(list, os.walk("export")))

            await run(f"backup create {store}")
            await replace(user).post("/logout")  # The original keeps its cookie.
            await run(f"admin remove {BOB}")
            await run("token revoke billing")
            for name in (ANN, BOB, "$web"):
                await run(f"restore account {name} {store}")
            assert (await user.get("/account/forwarding")).status == 303
            assert (await api.get("/accounts")).status == 401
            await asyncio.to_thread(invoke, f"admin reset {BOB}", status=4)

            await run(f"admin add {BOB} --domain mine.test")
            await user.post("/login", name=ANN, password=PASSWORD)
            await run("domain rename mine.test new.test --yes")
            assert (await user.get("/account/forwarding")).status == 303
            assert "no longer an admin" in await run("admin list")

    (tmp_path / "new").mkdir()
    monkeypatch.chdir(tmp_path / "new")
    with run_up(tmp_path / "new", 1) as up:
        assert "admins and API tokens are not restored" in await run(f"restore cluster {store}")
        key = f"--key-file {tmp_path}/.mailraft/certs/web.secret"
        assert "billing" not in await run(f"token list {key}")
        assert BOB not in await run(f"admin list {key}")
        assert count_messages(up, ANN, "INBOX") == 1
        assert "away@example.net" in await run("alias list")


@pytest.mark.skipif(faketime_library() is None, reason="libfaketime is not installed")
def test_expiry(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Imported and restored mail gets the full age, and both shards of a split expunge mail."""
    monkeypatch.chdir(tmp_path)
    # There is one user in each half of the slots.
    users = {compute_slot(f"user{n}") * 2 // SLOTS: f"user{n}" for n in range(9)}.values()
    for folder in ("", ".Trash", ".Junk"):
        for part in ("cur", "new", "tmp"):
            Path("Maildir", folder, part).mkdir(parents=True)
        message = Path("Maildir", folder, "cur", f"1000000000.M1{folder}:2,S")
        message.write_text(f"Subject: old{folder}\n\n")
        os.utime(message, (10**9, 10**9))
    Path("users").write_text("".join(f"{each}:{{PLAIN}}{PASSWORD}\n" for each in users))

    def count(mailbox: str) -> int:
        return sum(count_messages(up, each, mailbox) for each in users)

    with run_up(tmp_path, 1) as up:
        invoke("account import users --create")
        for each in users:
            invoke(f"mail import {each} Maildir")
        invoke("settings set trash_expunge_after=1h junk_expunge_after=3h")
        invoke("shard split s1 --wait")
        invoke("backup create --store backup")
        assert count("Trash") == 2

    for variable, value in prepare_faketime(tmp_path).items():
        monkeypatch.setenv(variable, value)
    # A gap of more than an hour between two writes to a shard would not count towards the age.
    monkeypatch.setenv("FAKETIME", "+40m")
    with run_up(tmp_path, 1) as up:
        for each in users:
            with log_in(up["imap"], each, PASSWORD) as imap:
                assert imap.create("Later")[0] == "OK"
        assert count("Trash") == 2

    monkeypatch.setenv("FAKETIME", "+80m")
    with run_up(tmp_path, 1) as up:
        wait_until(lambda: count("Trash") == 0)
        assert count("Junk") == 2
        # These commands need the same clock as the cluster. The setting starts another scan.
        for line in (
            f"restore account {min(users)} --store backup",
            "settings set junk_expunge_after=1h",
        ):
            subprocess.run([*COMMAND, *line.split()], check=True, timeout=DEADLINE_S)
        wait_until(lambda: count("Junk") == 0)
        assert (count("Trash"), count("INBOX")) == (1, 2)
