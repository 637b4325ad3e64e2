"""Brings both accounts back to the same state after an intended difference in a write.

differences.py gives the reasons. Without this step, every later LIST would differ as well.
"""

from __future__ import annotations

from tests.compat.dovecot.protocol import Response, StrictImapClient, parse


async def align(
    command: str, mailraft: StrictImapClient, dovecot: StrictImapClient, succeeded: list[bool]
) -> None:
    """Bring mailraft and Dovecot back to the same state after a command that they handle
    differently.

    `succeeded` records whether the command succeeded in mailraft and in Dovecot.
    """
    verb, _, arguments = command.partition(" ")
    if verb not in ("CREATE", "DELETE", "RENAME", "SUBSCRIBE"):
        return
    names = parse(arguments)
    if verb in ("CREATE", "RENAME") and all(succeeded):
        levels = names[-1].split("/")
        for depth in range(1, len(levels)):
            await dovecot.execute(f"CREATE {_quote('/'.join(levels[:depth]))}")
    if verb == "RENAME" and all(succeeded):
        await _subscribe_new_names(dovecot, *names)
    if verb == "DELETE" and succeeded == [False, True]:
        await dovecot.execute(f"CREATE {arguments}")
    if verb == "SUBSCRIBE" and succeeded == [True, False]:
        listed = await _list_names(dovecot, f'LIST (SUBSCRIBED) "" {arguments}')
        if not listed:
            await mailraft.execute(f"UNSUBSCRIBE {arguments}")


async def undelete_copies(
    mailbox: str, uids: list[int], session: StrictImapClient, helper: StrictImapClient
) -> None:
    r"""Remove \Deleted from new copies in Dovecot, without changing the selected mailbox."""
    await helper.execute(f"SELECT {mailbox}")
    await helper.execute(f"UID STORE {','.join(map(str, uids))} -FLAGS.SILENT (\\Deleted)")
    await helper.execute("UNSELECT")
    await session.execute("NOOP")  # This discards the resulting flag updates.


def needs_fresh_copy(command: str) -> bool:
    """Return whether Dovecot must answer the command from a fresh copy of the mailbox.

    Dovecot 2.3 caches the rank of a string key. Once messages have been added to a sorted mailbox,
    it orders equal strings wrongly with REVERSE, with a secondary key, and in ORDEREDSUBJECT.
    """
    sorts_all = command.startswith("SORT ") and command.endswith(" UTF-8 ALL")
    return sorts_all or command.startswith("THREAD ORDEREDSUBJECT")


async def execute_on_copy(helper: StrictImapClient, mailbox: str, command: str) -> Response:
    """Run a command on a temporary copy of the mailbox, which has the same sequence numbers."""
    for step in ("CREATE Copy", f"EXAMINE {mailbox}", "UID COPY 1:* Copy", "EXAMINE Copy"):
        await helper.execute(step)
    response = await helper.execute(command)
    for step in ("UNSELECT", "DELETE Copy"):
        await helper.execute(step)
    return response


async def _subscribe_new_names(dovecot: StrictImapClient, source: str, target: str) -> None:
    for name in await _list_names(dovecot, 'LIST (SUBSCRIBED) "" *'):
        if f"{name}/".startswith(f"{source}/"):
            await dovecot.execute(f"SUBSCRIBE {_quote(target + name[len(source) :])}")


async def _list_names(client: StrictImapClient, command: str) -> list[str]:
    return [data[3] for data in (await client.execute(command)).data if data[0] == "LIST"]


def _quote(name: str) -> str:
    return '"' + name.replace('"', '\\"') + '"'
