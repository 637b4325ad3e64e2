"""Run one measurement: python -m bench NAME [options]; `--help` behind a name lists its options.

`make bench NAME=...` and `make NAME` do the same. Unless a line says so, a run starts a cluster of
its own in a temporary folder, and takes some minutes. `--quick` only shows that it works.
"""

from __future__ import annotations

import sys
from importlib import import_module

BENCHES = {
    "bulk": ("bulk", "how long others wait beside one caller's bulk work (10 minutes)"),
    "compare": ("compare.run", "beside etcd, PostgreSQL, NATS and Dovecot (45 minutes)"),
    "failover": ("failover", "kill a leader 20 times: how long until the next write"),
    "imap": ("imap.beside_dovecot", "IMAP commands in a mailbox of 10,000, beside Dovecot"),
    "imap-growth": ("imap.growth", "the cost of every command at one and ten times the size"),
    "imap-idle": ("imap.idle", "memory and processor time of 5,000 connections in IDLE"),
    "imap-large-messages": ("imap.large_messages", "memory for 64 incoming messages of 45 MB"),
    "imap-million": ("imap.million", "opening a mailbox of a million messages over IMAP"),
    "import": ("importing", "100,000 mails from a Maildir, killed twice, beside another caller"),
    "large": ("large", "ten uploads of 50 MiB at once: the memory they take"),
    "load": ("load", "locust users on a cluster, and a count of all mail at the end"),
    "mailbox-size": ("mailbox_size", "operations on mailboxes of up to a million messages"),
    "micro": ("micro.run", "processor time of each layer of a delivery (30 seconds)"),
    "placement": ("placement", "simulate placement on 1,000 nodes (no cluster)"),
    "profile": ("profile", "where the time and the bytes of the compared works go (needs perf)"),
    "rehearse": ("rehearsal.day", "a day of operations under load; 1 if a promise was broken"),
    "scale": ("scale", "more nodes, shards, bytes and callers"),
    "written": ("written", "bytes a store writes for each byte of mail (no cluster)"),
    "tradeoffs": ("tradeoffs", "what each consistency level costs, and what it survives"),
}


def main() -> int:
    name, *options = sys.argv[1:] or ["--help"]
    if name in BENCHES:
        bench, _ = BENCHES[name]
        return int(import_module(f"bench.{bench}").main(options))
    if name not in {"-h", "--help"}:
        print(f"there is no {name}", file=sys.stderr)
        return 2
    print(__doc__)
    for each, (_, what) in BENCHES.items():
        print(f"  {each:13} {what}")
    return 0


if __name__ == "__main__":
    sys.exit(main())
