"""Run one benchmark with `make bench NAME=...`.

OPTIONS=--help lists its options. Most benchmarks start their own cluster in a temporary
directory and take several minutes. QUICK=1 only checks that the benchmark works.
"""

from __future__ import annotations

import os
import sys
from importlib import import_module

from bench import replaced
from mailraft.wire import feature_levels

BENCHES = {
    "cold": ("cold.run", "move 5 GB of mail to SeaweedFS, with kills (about 30 minutes)"),
    "compare": ("compare.run", "compare with etcd, PostgreSQL, NATS and Dovecot (50 minutes)"),
    "deleted-accounts": ("deleted_accounts", "delays after 300,000 deletions (10 minutes)"),
    "failover": ("failover", "the pause of writes after a leader fails, compared with etcd"),
    "frozen-reads": ("frozen_reads", "the longest reads and writes while a node is frozen"),
    "growth": ("growth.run", "grow from one node to five, with kills (10 GiB take an hour)"),
    "imap": ("imap.beside_dovecot", "IMAP and POP3 on 10,000 messages, compared with Dovecot"),
    "imap-first-syncs": ("imap.first_syncs", "32 first syncs at once, with messages of 45 MB"),
    "imap-growth": ("imap.growth", "the cost of every command at one and ten times the size"),
    "imap-idle": ("imap.idle", "memory and CPU time of 5,000 connections in IDLE"),
    "imap-large-messages": ("imap.large_messages", "memory for 64 incoming messages of 45 MB"),
    "imap-shared-lists": ("imap.shared_lists", "LIST with the mailboxes of 1, 10 and 100 owners"),
    "jmap": ("jmap.run", "the first screen of an inbox over JMAP, compared with Cyrus"),
    "large-shard": ("growth.large_shard", "move, scrub, back up and split a shard of 10 GiB"),
    "load": ("load.run", "a load test while a node is killed, one is added and a shard splits"),
    "many-shards": ("growth.many_shards", "the start time and idle cost of 1,024 shards"),
    "micro": ("micro.run", "CPU time of each layer of a delivery (30 seconds)"),
    "mix": ("load.mix", "latency and saturation of the realistic mix at shares of the capacity"),
    "neighbours": ("neighbours.run", "the latency of a quiet user beside each of 13 busy ones"),
    "overload": ("load.overload", "successful calls and latency at up to twice the capacity"),
    "pop3": ("pop3", "memory and event loop time of POP3 for 100,000 messages"),
    "profile": ("profile", "CPU time and disk writes by component (needs perf)"),
    "query": ("query", "a page of threads in mailboxes of up to a million messages"),
    "rehearse": ("rehearsal.day", "a day of cluster operations under load; fails on any violation"),
    "repair": ("repair", "network traffic to repair one body or one table (needs root)"),
    "restore": ("restore", "restore 5 GiB into three nodes, beside another release (35 minutes)"),
    "scale-out": ("scale_out.run", "CPU time per request with 1 to 9 nodes, routers and gateways"),
    "send": ("send", "the rate and the CPU time of mail that is sent through the API"),
    "sieve": ("sieve", "deliveries through a Sieve script, compared with Dovecot"),
    "sites": ("sites", "two near nodes and a distant one, on emulated links (needs root)"),
    "stored-mail": ("growth.stored_mail", "CPU time per delivery with ten times the stored mail"),
    "sustained": ("compare.sustained", "a minute of deliveries to 1,500 accounts, on each system"),
    "witness": ("witness", "disk, memory and CPU time of a witness, with 5 GB of mail"),
    "tradeoffs": ("tradeoffs.run", "latency, staleness, availability and loss at each level"),
}


def main() -> int:
    name, *options = sys.argv[1:] or ["--help"]
    # The figures describe the next release, with all its formats.
    os.environ.setdefault(feature_levels.OPEN_LEVEL_VARIABLE, "1")
    if name in BENCHES:
        bench, _ = BENCHES[name]
        return int(import_module(f"bench.{bench}").main(options))
    if name in replaced.REPLACEMENTS:
        return replaced.run_replacements(name)
    if name not in {"-h", "--help"}:
        print(f"unknown benchmark: {name}", file=sys.stderr)
        return 2
    print(__doc__)
    for each, (_, description) in BENCHES.items():
        print(f"  {each:19} {description}")
    return 0


if __name__ == "__main__":
    sys.exit(main())
