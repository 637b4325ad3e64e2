"""Tracks the agents of a run, and adds what they report to its result."""

from __future__ import annotations

import time
from collections.abc import Container
from dataclasses import dataclass, field
from importlib.metadata import version
from typing import Any

from locust.rpc.protocol import Message
from locust.runners import Runner

from mailraft.cluster.loadtest.ledger import MailCounts
from mailraft.cluster.loadtest.result import LoadTestResult
from mailraft.cluster.loadtest.runner import environment
from mailraft.cluster.loadtest.statistics import SampleBatch


@dataclass(slots=True)
class AgentStatus:
    index: int
    pid: int
    last_heard_s: float = field(default_factory=time.monotonic)
    reported: set[str] = field(default_factory=set)  # These are the types of its messages.
    is_lost: bool = False
    is_clean: bool = False


class AgentRoster:
    """Admits the expected number of agents. The rate and the accounts are divided among them."""

    def __init__(self, runner: Runner, result: LoadTestResult, expected: int) -> None:
        self._runner = runner
        self._result = result
        self.expected = expected
        self.agents: dict[str, AgentStatus] = {}
        runner.register_message(environment.JOINED, self._on_joined)
        for kind in (
            environment.PREPARED,
            environment.SAMPLES,
            environment.STOPPED,
            environment.CHECKED,
            environment.FAILED,
            environment.DONE,
        ):
            runner.register_message(kind, self._on_report)

    def broadcast(self, kind: str, data: dict[str, Any]) -> None:
        for name, agent in self.agents.items():
            self._runner.send_message(kind, data | {"index": agent.index}, name)

    def is_waiting_for(self, kind: str, exited_pids: Container[int] = ()) -> bool:
        """Return whether an agent that is still working has yet to send a message of this type."""
        return any(
            not agent.is_lost and agent.reported.isdisjoint((kind, environment.DONE))
            for agent in self.agents.values()
            if agent.pid not in exited_pids
        )

    def detect_lost_agents(self) -> None:
        for name, agent in self.agents.items():
            is_silent = time.monotonic() - agent.last_heard_s > environment.SILENCE_MAX_S
            if is_silent and name != "local" and environment.DONE not in agent.reported:
                agent.is_lost = True
                self._add_error(f"the worker {name} has stopped responding")

    def _on_joined(self, msg: Message, **_: object) -> None:
        if len(self.agents) == self.expected:
            self._runner.send_message("quit", None, msg.node_id)
        elif msg.data["version"] != version("mailraft"):
            self._add_error(f"the worker {msg.node_id} runs another version: {msg.data['version']}")
        else:
            self.agents[msg.node_id] = AgentStatus(len(self.agents), msg.data["pid"])

    def _on_report(self, msg: Message, **_: object) -> None:
        agent = self.agents.get(msg.node_id)
        if agent is None or agent.is_lost:
            return
        agent.last_heard_s = time.monotonic()
        agent.reported.add(msg.type)
        if msg.type == environment.SAMPLES:
            self._result.statistics.add(SampleBatch(**msg.data))
        elif msg.type == environment.CHECKED:
            self._result.mail.add(MailCounts(**msg.data))
            self._result.unchecked_processes -= 1
        elif msg.type == environment.FAILED:
            self._add_error(msg.data["error"])
        elif msg.type == environment.DONE:
            agent.is_clean = msg.data["is_clean"]

    def _add_error(self, text: str) -> None:
        if text not in self._result.errors:
            self._result.errors.append(text)
