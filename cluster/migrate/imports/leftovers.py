"""The last step of an import, which handles messages that are no longer in their source folder."""

from __future__ import annotations

from collections import defaultdict

from mailraft.cluster.migrate.imports.account import Account
from mailraft.cluster.migrate.imports.state import Done
from mailraft.v1 import common_pb2


async def clear(account: Account, *, whole: bool, expunge: bool, keep_uids: bool) -> None:
    """Handle the previously imported messages that this run did not find in the source.

    A message that both the source and the account have in another folder was moved, either in two
    steps or during a run, and is always removed from its old mailbox. Other missing messages are
    removed only with `expunge`. Nothing is removed unless the entire source could be read
    (`whole`), because a message may only appear to be missing.
    """
    state, report = account.state, account.report
    for page in state.unseen():
        if not whole:
            report.gone += len(page)
            continue
        copies = {each.key: state.copies(each.digest) for each in page}
        there = await account.messages(it.message_id for each in copies.values() for it in each)
        shared, moved, gone = [], [], []
        for each in page:
            others = [it for it in copies[each.key] if it.message_id in there]
            beside = [it for it in others if it.mailbox_id == each.mailbox_id]
            if any(it.message_id == each.message_id for it in beside):
                shared.append(each)  # Two of its Gmail labels map to the same mailbox.
            elif len(others) > len(beside) or (
                keep_uids and any(it.uid > each.uid for it in beside)
            ):
                moved.append(each)
            else:
                gone.append(each)
        report.changed += await _expunge(account, moved)
        report.gone += len(gone)
        if expunge:
            report.expunged += await _expunge(account, gone)
        with state.step():
            for each in page if expunge else shared + moved:
                state.forget(each.key)
    if report.gone and not expunge:
        report.notes.append(
            f"messages no longer in the source: {report.gone}; use --expunge to remove them"
        )
    elif report.gone and not whole:
        report.skipped.append(
            "--expunge: nothing was removed, because part of the source could not be read"
        )


async def _expunge(account: Account, gone: list[Done]) -> int:
    """Expunge messages from the mailbox that they were imported into, and return their number.

    A message that is also in other mailboxes stays in those.
    """
    places = {(each.message_id, each.mailbox_id) for each in gone}
    uids: defaultdict[tuple[str, int], list[int]] = defaultdict(list)
    for message in (await account.messages(each.message_id for each in gone)).values():
        for each in message.memberships:
            if (message.id, each.mailbox_id) in places:
                uids[each.mailbox_id, each.uid_validity].append(each.uid)
    for (mailbox_id, uid_validity), some in uids.items():
        ranges = sorted(some * 2)
        asked = common_pb2.UidSet(mailbox_id=mailbox_id, uid_validity=uid_validity, ranges=ranges)
        await account.client.expunge_messages(account.name, asked)
    return sum(map(len, uids.values()))
