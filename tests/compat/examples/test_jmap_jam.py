"""The client library jmap-jam works with the JMAP server unchanged."""

from __future__ import annotations

import asyncio
import email
import email.policy
import json
from pathlib import Path

import pytest

from jmap_site import TokenTable, make_message, run_jmap_site
from mailraft.gateway.auth.logins import LoginOptions
from mailraft.gateway.jmap.settings import WELL_KNOWN_PATH
from scripted_relay import wait_until

SCRIPT = Path(__file__).parents[3] / "build/jmap-jam/reply.mjs"
pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(not SCRIPT.exists(), reason="`make examples` installs jmap-jam with npm"),
]


async def test_the_library_reads_a_mail_and_answers_it(tmp_path):
    """A Bearer login suffices to query, upload, compose, send and download."""
    logins = LoginOptions(["store", TokenTable({"abc": "ann@example.org"})])
    async with run_jmap_site(tmp_path, logins=logins) as site:
        user = await site.add_user("ann@example.org")
        await site.store.deliver(make_message("question"), [user.name])
        process = await asyncio.create_subprocess_exec(
            "node", SCRIPT, site.url + WELL_KNOWN_PATH, "abc", stdout=asyncio.subprocess.PIPE
        )
        output, _ = await process.communicate()
        assert json.loads(output) == {
            "text": "The text of question.\n",
            "isSameThread": True,
            "downloaded": "one,two",
        }
        await wait_until(lambda: site.relay.messages)
    reply = email.message_from_bytes(site.relay.messages[0], policy=email.policy.strict)
    assert (reply["To"], reply["Subject"]) == ("Zoe <zoe@remote.test>", "Re: question")
    assert [each.get_content() for each in reply.iter_attachments()] == ["one,two"]
