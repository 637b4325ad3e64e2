"""Runs the model test of queries."""

from __future__ import annotations

import logging
import random
from collections import Counter
from contextlib import AsyncExitStack
from pathlib import Path

import grpc
import pytest
from tests.driver.trial import Trial
from tests.sim.query_model.scenario import DEADLINE_S
from tests.sim.query_model.thread_scenario import ThreadScenario

from mailraft.client import AsyncClient
from mailraft.common import pacing
from mailraft.node.mailstore.accounts.account_change import account_key_prefix
from mailraft.node.mailstore.messages import thread_merges
from mailraft.node.query_index import account_index, cache, result_list, saver, table
from mailraft.node.services.reading import query_runner
from mailraft.node.services.reading import search as search_service
from mailraft.node.services.reading.query_runner import QueryTurn
from three_nodes import ThreeNodes

ACCOUNT = "alice"
ROUNDS, STEPS = 12, 12
# With these values, a small account takes the paths of a large one.
LOW_LIMITS = (
    (account_index, "UPDATE_ROWS", 7),
    (account_index, "INLINE_ROWS_MAX", 0),
    (account_index, "LISTS_MAX", 6),
    (table, "UNSORTED_ROWS_MAX", 5),
    (table, "GARBAGE_MIN", -100),
    (result_list, "SHORT_LIST_ROWS", -(10**6)),
    (query_runner, "TURN_ROWS", 19),
    (cache, "LARGE_ACCOUNT_MESSAGES", 1),
    (saver, "BEHIND_MAX", 30),
    (query_runner, "QueryTurn", lambda *fields: QueryTurn(*fields[:-1], should_pause=lambda: True)),
    (search_service, "THREAD_MEMBERS_MAX", 4),
)


async def run_scenario(directory: Path, seed: int, rounds: int, counts: Counter) -> None:
    """Test a new account on three nodes, which save and evict their indexes between rounds."""
    nodes, rng = ThreeNodes(directory, shards=1), random.Random(seed)
    async with AsyncExitStack() as stack:
        for number in (1, 2, 3):
            await nodes.start(number)
            stack.push_async_callback(nodes.stop, number)
        addresses = [node.address for node in nodes.map.nodes]
        client = AsyncClient(addresses, insecure=True, deadline_s=DEADLINE_S)
        await stack.enter_async_context(client)
        channels = [
            await stack.enter_async_context(grpc.aio.insecure_channel(each)) for each in addresses
        ]
        await client.create_account(ACCOUNT)
        scenario = ThreadScenario(client, channels, ACCOUNT, seed, counts)
        for _ in range(rounds):
            with pytest.MonkeyPatch.context() as patch:
                patch.setattr(pacing, "TIME_SLICE_S", 0.1)
                patch.setattr(saver, "ACCOUNTS_PER_S", 1_000_000)
                # The scenario expects one state for each write, without maintenance steps.
                patch.setattr(thread_merges, "WORK_PER_ENTRY_MAX", 10**6)
                for each in rng.sample(LOW_LIMITS, 7):
                    patch.setattr(*each)
                server = nodes.running[rng.randint(1, 3)]
                await server.table_saver.eraser.run_round()
                await server.table_saver.run_round()
                server.query_cache.discard(account_key_prefix(ACCOUNT))
                await server.search_index.fill()
                await scenario.run(STEPS)


async def run(trial: Trial) -> None:
    """Run the scenario of one seed."""
    logging.disable(logging.WARNING)
    await run_scenario(trial.directory, trial.seed, ROUNDS, trial.counts)
