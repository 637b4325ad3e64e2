"""The table of workloads, with the options and the default faults of each."""

from __future__ import annotations

import importlib
import math
from argparse import ArgumentTypeError
from collections.abc import Callable
from dataclasses import dataclass, replace
from types import ModuleType

from tests.driver.faults import CLUSTER_FAULTS, GATEWAY_FAULTS, RELAY_FAULTS


def _parse_count(text: str) -> int:
    if not text.isdecimal() or int(text) < 1:
        raise ArgumentTypeError("the value must be a whole number, and at least 1")
    return int(text)


def _parse_amount(text: str) -> float:
    try:
        amount = float(text)
    except ValueError:
        raise ArgumentTypeError("the value must be a number without a unit") from None
    if not 0 <= amount < math.inf:
        raise ArgumentTypeError("the value must be finite and not negative")
    return amount


@dataclass(frozen=True)
class Option:
    """An option of a workload. It takes no value if its default is False."""

    name: str
    default: object
    help: str
    parse: Callable[[str], object] = _parse_count
    alias: str = ""
    variable: str = ""  # The variable of make, unless it is the name in upper case.
    suite: str = ""  # The suite of make that implies this option.

    @property
    def attribute(self) -> str:
        """The name under which `Trial.options` has the value."""
        return self.name.replace("-", "_")


@dataclass(frozen=True)
class Workload:
    """A row of the table. `module` is imported only when the workload runs."""

    name: str
    module: str
    summary: str
    options: tuple[Option, ...] = ()
    # Otherwise, the driver runs a single trial, which applies the options by itself.
    has_trial_per_seed: bool = False
    # A simulator runs in one process, and its result depends on nothing but its seed and options.
    is_simulator: bool = False
    # A fault that is named several times is injected more often.
    faults: tuple[str, ...] = ()
    possible_faults: tuple[str, ...] = ()

    def load(self) -> ModuleType:
        """Import the module of the workload."""
        return importlib.import_module(self.module)


def _exclude(faults: tuple[str, ...], *names: str) -> tuple[str, ...]:
    return tuple(each for each in faults if each not in names)


MINUTES = Option("minutes", 1.0, "the duration; 0 is the shortest run", _parse_amount)
SEEDS = Option("seeds", None, "the number of seeds")
WORKERS = Option("workers", 2, "the number of parallel workers")
COUNTED_SEEDS = (replace(SEEDS, default=150), replace(MINUTES, default=None), WORKERS)
TIMED_SEEDS = (SEEDS, MINUTES, replace(WORKERS, default=1))
WITNESS = Option("witness", False, "use two full nodes and a witness")
BUCKET = Option("bucket", False, "move bodies to a faulty bucket")
PLAIN = Option("plain", False, "use no witness and no bucket, whatever the seed draws")
CORPUS = Option("corpus", "", "directories of mail, separated by colons", str)
MAILS = Option("mails", 5_000, "the number of mails")
VERBOSE = Option("verbose", False, "print each command or known difference")

SMTP_FAULTS = (
    *("kill-gateway-during-smtp", "kill-node", "kill-gateway", "relay-outage"),
    *("kill-gateway-during-smtp", "kill-node", "kill-all-gateways", "kill-all-nodes"),
)


def _define_simulator(name: str, module: str, summary: str, *options: Option) -> Workload:
    options = (*COUNTED_SEEDS, *options)
    return Workload(name, module, summary, options, has_trial_per_seed=True, is_simulator=True)


_TABLE = (
    Workload(
        "new-seeds",
        "tests.sim.run_all",
        "run all simulators on new seeds",
        (SEEDS, replace(MINUTES, default=10.0), WORKERS),
        has_trial_per_seed=True,
    ),
    _define_simulator("sim", "tests.sim.run", "simulate Raft histories", WITNESS, BUCKET, PLAIN),
    _define_simulator(
        "disasters",
        "tests.sim.disasters.run",
        "simulate combined disasters, recovery and backups",
        WITNESS,
        BUCKET,
        PLAIN,
    ),
    _define_simulator(
        "split-sim", "tests.sim.splits.run", "simulate shard splits with crashes and lost disks"
    ),
    _define_simulator(
        "cold-splits",
        "tests.sim.cold.split_histories",
        "simulate cold storage across splits, and its mutants",
    ),
    _define_simulator(
        "lost-disk-sim", "tests.sim.run_lost_disks", "simulate voters that lose their disks"
    ),
    _define_simulator(
        "quorum-sim", "tests.sim.run_quorum_reads", "simulate QUORUM reads during faults"
    ),
    _define_simulator("control-sim", "tests.sim.run_control", "simulate the controller's jobs"),
    Workload(
        "account-model",
        "tests.sim.account_model.run",
        "check renames and restores against a model",
        (*TIMED_SEEDS, Option("commands", 12, "the number of commands for each seed")),
        has_trial_per_seed=True,
    ),
    Workload(
        "migration-model",
        "tests.sim.migration_model.run",
        "check staged migrations against a model",
        (
            *COUNTED_SEEDS,
            Option("steps", 40, "the number of operations for each seed"),
            Option("without-comparison", False, "remove the comparison, which must cause failures"),
        ),
        has_trial_per_seed=True,
    ),
    Workload(
        "identity-model",
        "tests.sim.identity_model.run",
        "check that an ID names the same object or none",
        (
            *COUNTED_SEEDS,
            Option("steps", 6, "the number of the operator's steps for each seed"),
        ),
        has_trial_per_seed=True,
    ),
    Workload(
        "query-model",
        "tests.sim.query_model.run",
        "check queries and thread counts against a model",
        TIMED_SEEDS,
        has_trial_per_seed=True,
    ),
    Workload(
        "imap-model",
        "tests.sim.imap_model.run",
        "check IMAP clients on two gateways against a model",
        (*TIMED_SEEDS, Option("steps", 500, "the number of operations for each seed")),
        has_trial_per_seed=True,
    ),
    Workload(
        "sharing-model",
        "tests.sim.imap_model.sharing.run",
        "check users who share mailboxes against a model",
        (
            *TIMED_SEEDS,
            Option("steps", 1_500, "the number of operations for each seed"),
            Option("in-process", False, "run all servers in this process, without faults"),
        ),
        has_trial_per_seed=True,
        faults=(
            *("kill-gateway", "kill-leader", "kill-gateway", "kill-gateway-and-leader") * 2,
            *("kill-gateway", "kill-nodes-and-gateways", "kill-gateway", "split-shard"),
        ),
        possible_faults=CLUSTER_FAULTS + GATEWAY_FAULTS,
    ),
    Workload(
        "jmap-model",
        "tests.sim.jmap_model.run",
        "check JMAP, IMAP and gRPC clients against a model",
        (MINUTES,),
        faults=("kill-leader", "kill-gateway", "split-shard"),
        possible_faults=CLUSTER_FAULTS + GATEWAY_FAULTS,
    ),
    Workload(
        "admin-races",
        "tests.sim.admin_races.run",
        "check concurrent administration",
        (MINUTES, Option("nodes", 3, "the number of nodes")),
        possible_faults=CLUSTER_FAULTS,
    ),
    Workload(
        "readers",
        "tests.system.readers.run",
        "check API calls and concurrent readers against a model",
        (MINUTES,),
        faults=(
            *("kill-leader", "freeze-node", "kill-router", "freeze-leader"),
            *("kill-node", "freeze-router", "kill-node", "freeze-node"),
        ),
        # The model has no full disk.
        possible_faults=_exclude(CLUSTER_FAULTS, "full-disk"),
    ),
    Workload(
        "read-your-writes",
        "tests.system.read_your_writes.run",
        "write and read with plain stubs over two routers",
        (Option("pairs", 10_000, "the number of writes, each of which is then read"),),
        faults=("kill-leader",),
        # No call may fail, so the routers and a majority must stay up.
        possible_faults=_exclude(
            CLUSTER_FAULTS,
            "kill-all-nodes",
            "power-loss-all-nodes",
            "kill-router",
            "restart-router",
        ),
    ),
    Workload(
        "grpc-soak",
        "tests.system.grpc_soak.run",
        "check memory and open files under broken calls",
        (replace(MINUTES, default=30.0, help="the duration"),),
        # A restart would hide a leak, and a split or a move needs memory and files of its own.
        possible_faults=(
            *("freeze-node", "freeze-leader", "freeze-router", "freeze-gateway"),
            *("partition-node", "partition-leader", "partition-one-way", "delay-links"),
            *("clock-jump", "slow-syncs", "full-disk"),
        ),
    ),
    Workload(
        "ageing",
        "tests.system.ageing.run",
        "check that years of churn let nothing grow",
        (
            Option("years", 5, "the number of simulated years"),
            Option("rounds", 3, "the number of rounds of churn in a quarter of a year"),
            Option("output", "", "a file for all measures of all quarters, in JSON", str),
        ),
    ),
    Workload(
        "long-links",
        "tests.system.long_links.run",
        "check a cluster across three regions with packet loss",
        (replace(MINUTES, default=10.0),),
    ),
    Workload(
        "domain-rename",
        "tests.system.renaming.run",
        "rename a domain behind Postfix under steady delivery",
        (
            Option("accounts", 2_000, "the number of accounts"),
            Option("kills", 4, "how often the command is killed", int),
            Option("mails-per-s", 10.0, "the rate of delivery", _parse_amount),
        ),
        possible_faults=CLUSTER_FAULTS + GATEWAY_FAULTS,
    ),
    Workload(
        "sieve-faults",
        "tests.system.outgoing.run",
        "filter, redirect and answer mail behind Postfix",
        (MAILS,),
        faults=SMTP_FAULTS,
        possible_faults=CLUSTER_FAULTS + GATEWAY_FAULTS + RELAY_FAULTS,
    ),
    Workload(
        "send-faults",
        "tests.system.outgoing.submissions",
        "submit mail through plain stubs",
        (MAILS,),
        faults=(*SMTP_FAULTS, "split-shard"),
        possible_faults=CLUSTER_FAULTS + GATEWAY_FAULTS + RELAY_FAULTS,
    ),
    Workload(
        "damage-sweep",
        "tests.system.faults.sweep.run",
        "damage each kind of file under deliveries",
        (
            WORKERS,
            Option("only", "", "a regular expression that selects cases by name", str),
            Option("cases", None, "run only this many of the cases that match"),
        ),
    ),
    Workload(
        "search-index",
        "tests.system.search_index.run",
        "compare searches with and without the index",
        (WORKERS, CORPUS, Option("searches", 5_000, "the number of searches")),
    ),
    Workload(
        "imap-dovecot",
        "tests.compat.dovecot.run",
        "compare the responses to IMAP commands with Dovecot",
        (
            SEEDS,
            MINUTES,
            VERBOSE,
            Option("acl", False, "let users share mailboxes", suite="acl-dovecot"),
        ),
    ),
    Workload(
        "sieve-dovecot",
        "tests.compat.sieve.differential",
        "compare generated Sieve scripts with sieve-test",
        (
            Option("seeds", 2_000, "the number of scripts", alias="count", variable="SCRIPTS"),
            replace(MINUTES, default=None),
            CORPUS,
            VERBOSE,
        ),
    ),
)
WORKLOADS = {each.name: each for each in _TABLE}
