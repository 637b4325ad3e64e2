"""Run one benchmark with `make bench NAME=...`.

OPTIONS=--help lists its options. Most benchmarks start their own cluster in a temporary
directory and take several minutes. QUICK=1 only checks that the benchmark works.
"""

from __future__ import annotations

import sys
from importlib import import_module

BENCHES = {
    "bulk": ("bulk", "delivery latency during another client's bulk operations (10 minutes)"),
    "cold": ("cold.run", "move 5 GB of mail to SeaweedFS, with kills (about 30 minutes)"),
    "compare": ("compare.run", "compare with etcd, PostgreSQL, NATS and Dovecot (50 minutes)"),
    "failover": ("failover", "time from killing or freezing a leader to the next write, 20 times"),
    "growth": ("growth.run", "grow from one node to five, 100,000 accounts and 10 GiB, with kills"),
    "imap": ("imap.beside_dovecot", "IMAP and POP3 on 10,000 messages, compared with Dovecot"),
    "imap-first-syncs": ("imap.first_syncs", "32 first syncs at once, with messages of 45 MB"),
    "imap-growth": ("imap.growth", "the cost of every command at one and ten times the size"),
    "imap-idle": ("imap.idle", "memory and CPU time of 5,000 connections in IDLE"),
    "imap-large-messages": ("imap.large_messages", "memory for 64 incoming messages of 45 MB"),
    "imap-million": ("imap.million", "opening a mailbox of a million messages over IMAP"),
    "imap-shared-lists": ("imap.shared_lists", "LIST with the mailboxes of 1, 10 and 100 owners"),
    "import": ("importing", "import 100,000 messages from a Maildir, with two interruptions"),
    "jmap": ("jmap.run", "the first screen of an inbox over JMAP, compared with Cyrus"),
    "large": ("large", "memory use of ten concurrent uploads of 50 MiB"),
    "large-shard": ("growth.large_shard", "move, scrub, back up and split a shard of 10 GiB"),
    "load": ("load.run", "a load test while a node is killed, one is added and a shard splits"),
    "mailbox-size": ("mailbox_size", "operations on mailboxes of up to a million messages"),
    "many-accounts": ("growth.many_accounts", "the time of RCPT with 1,000 and 100,000 accounts"),
    "many-shards": ("growth.many_shards", "the start time and idle cost of 1,024 shards"),
    "micro": ("micro.run", "CPU time of each layer of a delivery (30 seconds)"),
    "overload": ("load.overload", "successful calls and latency at up to twice the capacity"),
    "placement": ("placement", "simulate placement on 1,000 nodes (no cluster)"),
    "domains": ("domains", "the duration of RCPT with 1 and with 10,000 stored domains"),
    "pop3": ("pop3", "memory and event loop time of POP3 for 100,000 messages"),
    "profile": ("profile", "CPU time and disk writes by component (needs perf)"),
    "query": ("query", "a page of threads in mailboxes of up to a million messages"),
    "rehearse": ("rehearsal.day", "a day of cluster operations under load; fails on any violation"),
    "repair": ("repair", "network traffic to repair one body or one table (needs root)"),
    "scale": ("scale", "vary the node count, shard count, message size and concurrency"),
    "scale-out": ("scale_out.run", "CPU time per request with 1 to 9 nodes, routers and gateways"),
    "search": ("search.run", "the search index: a search in a million messages, and its size"),
    "send": ("send", "the rate and the CPU time of mail that is sent through the API"),
    "sieve": ("sieve", "deliveries through a Sieve script, compared with Dovecot"),
    "sites": ("sites", "two near nodes and a distant one, on emulated links (needs root)"),
    "slow-disk": ("slow_disk.run", "deliveries during background work on a slow disk (needs cc)"),
    "sustained": ("compare.sustained", "a minute of deliveries to 1,500 accounts, on each system"),
    "steady-load": ("search.steady_load", "CPU time of the search index with many accounts"),
    "web-accounts": ("growth.web_accounts", "the account list with 1,000 and 100,000 accounts"),
    "witness": ("witness", "disk, memory and CPU time of a witness, with 5 GB of mail"),
    "written": ("written", "write amplification of the storage engine (no cluster)"),
    "tradeoffs": ("tradeoffs.run", "latency, staleness, availability and loss at each level"),
}


def main() -> int:
    name, *options = sys.argv[1:] or ["--help"]
    if name in BENCHES:
        bench, _ = BENCHES[name]
        return int(import_module(f"bench.{bench}").main(options))
    if name not in {"-h", "--help"}:
        print(f"unknown benchmark: {name}", file=sys.stderr)
        return 2
    print(__doc__)
    for each, (_, description) in BENCHES.items():
        print(f"  {each:19} {description}")
    return 0


if __name__ == "__main__":
    sys.exit(main())
