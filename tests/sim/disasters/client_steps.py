"""The steps in which a client changes mail, mailboxes, documents or aliases."""

from __future__ import annotations

import datetime as dt
from collections.abc import Mapping
from dataclasses import replace
from random import Random
from typing import Final

from tests.sim.disasters.account_model import DOCUMENT_PREFIX, INBOX, AccountModel, MessageModel
from tests.sim.disasters.clock import DAY_MS
from tests.sim.disasters.history import DisasterHistory, StepFunction, change_account

from mailraft.client import DeleteDocument, PutDocument
from mailraft.client.results import NewMessage
from mailraft.wire import tokens

ALIASES: Final = ("team-a", "team-b")


async def deliver_to_random_account(history: DisasterHistory, rng: Random) -> bool:
    """Deliver a message to a random account, and return whether that was acknowledged."""
    return bool(await deliver(history, history.choose_account(rng), rng))


async def deliver(history: DisasterHistory, account: str, rng: Random) -> int:
    """Deliver a message, and return its number if it is acknowledged, or else 0."""
    number, raw = history.message_factory.write(rng.choice((20, 20, 40)))

    def add_message(contents: AccountModel, clock_ms: int) -> AccountModel:
        if number in contents.messages:
            return contents
        return contents.with_mail(number, MessageModel(frozenset({INBOX}), clock_ms))

    description = f"{account}: message {number} is delivered"
    change = change_account(account, add_message)
    if not await history.run_call(description, change, history.client.deliver, raw, [account]):
        return 0
    history.counts.acknowledged += 1
    return number


async def import_old_message(history: DisasterHistory, rng: Random) -> bool:
    """Import a message that keeps an internal date in the past."""
    account = history.choose_account(rng)
    mailboxes = history.model.readings[account].mailboxes
    number, raw = history.message_factory.write(20)
    received_ms = history.clock.now_ms // 1000 * 1000 - rng.randrange(1, 400) * DAY_MS // 10
    received = dt.datetime.fromtimestamp(received_ms / 1000, dt.UTC)
    mailbox = rng.choice(sorted(mailboxes))
    mail = MessageModel(frozenset({mailbox}), received_ms)
    history.counts.acknowledged += await history.run_call(
        f"{account}: message {number} is imported into {mailbox}, received {received:%Y-%m-%d}",
        change_account(account, lambda contents, _: contents.with_mail(number, mail)),
        history.client.append,
        account,
        [NewMessage(raw, (), received)],
        tokens.format_mailbox_id(mailboxes[mailbox]),
    )
    return True


async def move_or_link(history: DisasterHistory, rng: Random) -> bool:
    """Move a message, or link it into an additional mailbox."""
    account = history.choose_account(rng)
    reading = history.model.readings[account]
    number = _choose_message(history, account, rng)
    current = reading.contents.messages[number].mailboxes if number else frozenset()
    others = sorted(reading.mailboxes.keys() - current)
    if not number or not others:
        return False
    mailbox = rng.choice(others)
    left = current if rng.random() < 0.6 else frozenset[str]()

    def update_mailboxes(contents: AccountModel, _clock_ms: int) -> AccountModel:
        return contents.with_changed(
            number, lambda each: replace(each, mailboxes=each.mailboxes - left | {mailbox})
        )

    return await history.run_call(
        f"{account}: message {number} is {'moved' if left else 'linked'} to {mailbox}",
        change_account(account, update_mailboxes),
        history.client.update_memberships,
        account,
        [tokens.format_message_id(reading.messages[number])],
        add=[tokens.format_mailbox_id(reading.mailboxes[mailbox])],
        remove=[tokens.format_mailbox_id(reading.mailboxes[each]) for each in sorted(left)],
    )


async def add_keyword(history: DisasterHistory, rng: Random) -> bool:
    """Add a keyword to a random message."""
    account = history.choose_account(rng)
    number = _choose_message(history, account, rng)
    if not number:
        return False
    word = rng.choice(("$seen", "$flagged", "work"))

    def update_keywords(contents: AccountModel, _clock_ms: int) -> AccountModel:
        return contents.with_changed(
            number, lambda each: replace(each, keywords=each.keywords | {word})
        )

    return await history.run_call(
        f"{account}: message {number} gets the keyword {word}",
        change_account(account, update_keywords),
        history.client.modify_keywords,
        account,
        [tokens.format_message_id(history.model.readings[account].messages[number])],
        add=[word],
    )


async def expunge(history: DisasterHistory, rng: Random) -> bool:
    """Expunge a random message, as its owner would."""
    account = history.choose_account(rng)
    number = _choose_message(history, account, rng)
    if not number:
        return False
    return await history.run_call(
        f"{account}: message {number} is expunged",
        change_account(account, lambda contents, _: contents.without(number)),
        history.client.expunge_messages,
        account,
        [tokens.format_message_id(history.model.readings[account].messages[number])],
    )


async def create_mailbox(history: DisasterHistory, rng: Random) -> bool:
    """Create a mailbox, which the model identifies by this original name."""
    account = history.choose_account(rng)
    mailbox = history.draw_name("box")
    return await history.run_call(
        f"{account}: {mailbox} is created",
        change_account(account, lambda contents, _: contents.with_mailbox(mailbox, mailbox)),
        history.client.create_mailbox,
        account,
        mailbox,
    )


async def rename_mailbox(history: DisasterHistory, rng: Random) -> bool:
    """Rename a random mailbox other than INBOX."""
    account = history.choose_account(rng)
    numbers = history.model.readings[account].mailboxes
    # A restore can match twins only by their path, and the model cannot hold both of them.
    mailboxes = sorted(numbers.keys() - {INBOX} - history.model.twin_mailboxes)
    if not mailboxes:
        return False
    mailbox = rng.choice(mailboxes)
    name = history.draw_name(f"{mailbox}.")
    return await history.run_call(
        f"{account}: {mailbox} is renamed to {name}",
        change_account(account, lambda contents, _: contents.with_mailbox(mailbox, name)),
        history.client.update_mailbox,
        account,
        tokens.format_mailbox_id(numbers[mailbox]),
        name=name,
    )


async def write_document(history: DisasterHistory, rng: Random) -> bool:
    """Create, replace or delete a document of an application."""
    account = history.choose_account(rng)
    existing = sorted(history.accounts[account].documents)
    name = rng.choice((*existing, history.draw_name(DOCUMENT_PREFIX)))
    is_deleted = name in existing and rng.random() < 0.4
    content = None if is_deleted else history.draw_name("version ").encode()
    return await history.run_call(
        f"{account}: {name} {'is deleted' if is_deleted else f'becomes {content}'}",
        change_account(account, lambda contents, _: contents.with_document(name, content)),
        history.client.write_documents,
        account,
        [DeleteDocument(name) if is_deleted else PutDocument(name, content)],
    )


async def change_alias(history: DisasterHistory, rng: Random) -> bool:
    """Point an alias at some of the accounts, or delete it."""
    name = rng.choice(ALIASES)
    if name in history.accounts and rng.random() < 0.3 and await history.cluster.settle():
        return await history.run_call(
            f"the alias {name} is deleted",
            lambda accounts, _: {n: each for n, each in accounts.items() if n != name},
            history.client.delete_alias,
            name,
        )
    targets = rng.sample(history.list_user_accounts(), rng.choice((1, 2)))
    return await history.run_call(
        f"the alias {name} leads to {' and '.join(targets)}",
        lambda accounts, _: {**accounts, name: AccountModel.for_alias(targets)},
        history.client.set_alias,
        name,
        targets,
    )


def _choose_message(history: DisasterHistory, account: str, rng: Random) -> int:
    """Return the number of one of an account's messages, or 0 if it has none."""
    return rng.choice(sorted(history.accounts[account].messages) or [0])


_WEIGHTED: Final[Mapping[str, tuple[StepFunction, int]]] = {
    "delivery": (deliver_to_random_account, 8),
    "old mail": (import_old_message, 3),
    "filing": (move_or_link, 2),
    "keyword": (add_keyword, 2),
    "expunge": (expunge, 2),
    "new mailbox": (create_mailbox, 1),
    "renamed mailbox": (rename_mailbox, 1),
    "document": (write_document, 2),
    "alias": (change_alias, 1),
}
STEPS: Final = {name: step for name, (step, _) in _WEIGHTED.items()}
NAMES: Final = tuple(name for name, (_, weight) in _WEIGHTED.items() for _ in range(weight))


async def run_some(history: DisasterHistory, rng: Random, count_max: int = 5) -> None:
    """Run some random steps of clients, whose writes the backup stream may archive."""
    for name in rng.choices(NAMES, k=rng.randint(1, count_max)):
        await history.run_step(name, STEPS[name], rng)
        await history.backups.poll()
