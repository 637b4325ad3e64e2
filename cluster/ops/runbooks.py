"""States what to do about each kind of alarm."""

from __future__ import annotations

from collections.abc import Mapping

from mailraft.web.status import AlarmRunbook

# A web process or a gateway raises this alarm if it cannot read the status.
NO_RESPONSE = "no-response"
_COLD = AlarmRunbook(
    "Check the bucket, its credentials and the key file. New and recent mail is not affected.",
    ("mailraft cold status", "mailraft cold check"),
    "docs/runbooks/cold-storage-unavailable.md",
)
_DISK = AlarmRunbook(
    "Enlarge the disk, delete unrelated files from it, or add a host. Never delete files in the "
    "node's data directory.",
    ("mailraft node list",),
    "docs/runbooks/disk-full.md",
)
_MAJORITY = AlarmRunbook(
    "Start the nodes that are down, and check the network between them. A majority elects a leader "
    "within seconds. Force a recovery only if the data of a majority is permanently lost.",
    ("mailraft cluster status",),
    "docs/runbooks/quorum-lost.md",
)
_EXPIRY = AlarmRunbook(
    "Renew and install the certificates that the alarm names. The processes load them without a "
    "restart. Revoke a client certificate that is no longer needed.",
    ("mailraft doctor --only certificates",),
    "docs/certificates.md#expiry-alarms",
)
_UNKNOWN = AlarmRunbook(
    "Check the affected host, and save diagnostic data before any change.",
    ("mailraft doctor", "mailraft debug bundle"),
    "docs/runbooks/README.md",
)
RUNBOOKS: Mapping[str, AlarmRunbook] = {
    NO_RESPONSE: AlarmRunbook(
        "On the host that reports this, check the nodes, the network and the certificates.",
        ("mailraft doctor",),
        "docs/doctor.md",
    ),
    "no-leader": _MAJORITY,
    "no-meta-leader": _MAJORITY,
    "under-replicated": AlarmRunbook(
        "Start the nodes that are down, or wait for the replicas that are being copied. Until "
        "then, do not stop another node.",
        ("mailraft shard list", "mailraft job list --open"),
        "docs/runbooks/disk-replaced.md",
    ),
    "node-silent": AlarmRunbook(
        "Check the node's host, and start the node again. It catches up with its peers by itself, "
        "even with an empty replacement disk.",
        ("mailraft doctor",),
        "docs/runbooks/disk-replaced.md",
    ),
    "certificate-revoked": AlarmRunbook(
        "Install a new certificate on the node, which then reconnects by itself. Until then, do "
        "not stop another node.",
        ("mailraft certs revocations",),
        "docs/runbooks/key-leaked.md",
    ),
    "certificate-expiring": _EXPIRY,
    "certificate-expiry-imminent": _EXPIRY,
    "link-down": AlarmRunbook(
        "Check the firewall, the routes and the name resolution between the nodes, in both "
        "directions. Until then, do not stop another node.",
        ("mailraft doctor", "mailraft check perf"),
        "docs/alerts.md#mailraftlinkdown",
    ),
    "replica-not-ready": AlarmRunbook(
        "Check the node's disk and links. A rejoining replica needs all other replicas of its "
        "shard. Until it has caught up, do not stop another node.",
        ("mailraft node status NODE", "mailraft doctor"),
        "docs/alerts.md#mailraftreplicanotvoting",
    ),
    "leader-zone-unknown": AlarmRunbook(
        "Correct the cluster setting leader_zones, or add a node to the zone.",
        ("mailraft settings get leader_zones", "mailraft cluster status"),
        "docs/sites.md",
    ),
    "node-too-old": AlarmRunbook(
        "Install the release of the other nodes on this node's host.",
        ("mailraft upgrade status",),
        "docs/upgrade.md",
    ),
    "node-slow": AlarmRunbook(
        "Check the CPU load of the host. Run more nodes on it, or move shards to other nodes.",
        ("mailraft top", "mailraft hot"),
        "docs/alerts.md#mailraftloopheld",
    ),
    "clock-off": AlarmRunbook(
        "Synchronize the clock of the node's host with an NTP server.",
        ("mailraft doctor --only clock",),
        "docs/alerts.md#mailraftclockoff",
    ),
    "client-clock-off": AlarmRunbook(
        "Synchronize the clocks of the gateways, the clients and the nodes with an NTP server.",
        ("mailraft doctor --only clock",),
        "docs/runbooks/wrong-clock.md",
    ),
    "shard-clock-ahead": AlarmRunbook(
        "Correct the clocks of the nodes. If the alarm persists, rewind those of the shards.",
        ("mailraft clock rewind",),
        "docs/runbooks/wrong-clock.md",
    ),
    "disk-full": _DISK,
    "disk-nearly-full": _DISK,
    "waiting-for-space": AlarmRunbook(
        "Enlarge the disk of the named node, free space on it, or add a host. The copies then "
        "continue by themselves.",
        ("mailraft node list", "mailraft job list --open"),
        "docs/alerts.md#mailraftwaitingforspace",
    ),
    "no-spare-space": AlarmRunbook(
        "Enlarge the disks or add a host, so that the replicas of a failed node can be rebuilt.",
        ("mailraft node list",),
        "docs/alerts.md#mailraftnosparespace",
    ),
    "disk-slow": AlarmRunbook(
        "Drain the node while you look for a failing disk or for other processes that use it.",
        ("mailraft node drain NODE",),
        "docs/alerts.md#mailraftflushslow",
    ),
    "damaged": AlarmRunbook(
        "Keep the node's data directory, and check its disk. List the lost messages, and restore "
        "them from a backup unless the backup service does so by itself.",
        ("mailraft check repair",),
        "docs/runbooks/corrupt-node.md",
    ),
    "repair-waiting": AlarmRunbook(
        "Start the nodes that are down. The replica is rebuilt as soon as its shard can spare it. "
        "Until then, do not stop another node.",
        ("mailraft check repair",),
        "docs/runbooks/corrupt-node.md",
    ),
    "replica-unreadable": AlarmRunbook(
        "Check the node's disk and the kernel log. The node continues by itself when its reads "
        "succeed again.",
        ("mailraft check repair",),
        "docs/runbooks/corrupt-node.md",
    ),
    "repairing": AlarmRunbook(
        "The node repairs itself from its peers. Check its disk, and stop no other node meanwhile.",
        ("mailraft shard list",),
        "docs/runbooks/corrupt-node.md",
    ),
    "replica-stopped": AlarmRunbook(
        "A corrupt replica is rebuilt automatically. If the alarm stays, restart the node once, "
        "and then move the replica to another node.",
        ("mailraft shard list",),
        "docs/runbooks/corrupt-node.md",
    ),
    "replica-differs": AlarmRunbook(
        "Save a copy of the node's data directory, and report the problem. If a majority of the "
        "replicas agrees, this one is rebuilt automatically.",
        ("mailraft debug bundle",),
        "docs/alerts.md#mailraftreplicadiverged",
    ),
    "copies-kept": AlarmRunbook(
        "Check whether the copies have mail that the cluster lacks. Restore it on the host of the "
        "node, and then delete the copies.",
        (
            "mailraft unsafe drop-copies --dry-run",
            "mailraft restore account --all --before-recovery --from-copy DATA_DIR",
        ),
        "docs/runbooks/quorum-lost.md",
    ),
    "witness-log-growing": AlarmRunbook(
        "Start or replace the node that is behind. Do not delete the witness's data, which is the "
        "second copy of the recent mail.",
        ("mailraft node list",),
        "docs/alerts.md#mailraftwitnessloggrowing",
    ),
    "restore-unfinished": AlarmRunbook(
        "Wait for the restore. If it was interrupted, run it again with the same options, and it "
        "resumes. Senders keep their mail meanwhile.",
        ("mailraft restore cluster --store STORE",),
        "docs/runbooks/cluster-from-backup.md",
    ),
    "backup-behind": AlarmRunbook(
        "Start the backup service, or restore its access to the store and the nodes. If you have "
        "removed the service, clear its alarms.",
        ("mailraft backup clear-alarms --dry-run",),
        "docs/backup.md#alarms",
    ),
    "backup-gap": AlarmRunbook(
        "Wait for the base backup that the service takes, and check its log if none follows.",
        ("mailraft backup list --store STORE",),
        "docs/backup.md#alarms",
    ),
    "backup-damaged": AlarmRunbook(
        "Check the disk or the bucket of the backup store. Restore the files from a copy of the "
        "store, or prune the backups that need them.",
        ("mailraft backup verify --store STORE",),
        "docs/backup.md#alarms",
    ),
    "backup-failed": AlarmRunbook(
        "Remove the cause that the alarm names. The backup service tries again by itself.",
        ("mailraft cluster status",),
        "docs/backup.md#alarms",
    ),
    "backup-incomplete": AlarmRunbook(
        "Make the bodies readable again, or purge their messages. The backup service then "
        "completes the backup by itself.",
        ("mailraft backup verify --store STORE", "mailraft check repair", "mailraft check packs"),
        "docs/backup.md#incomplete-backups",
    ),
    "backup-prune-blocked": AlarmRunbook(
        "Remove the cause that the alarm names, before the backup store fills up.",
        ("mailraft backup prune --store STORE --keep 14 --dry-run",),
        "docs/backup.md#alarms",
    ),
    "relay-failing": AlarmRunbook(
        "Correct the settings of the SMTP relay, or ask its provider why it refuses the account. "
        "Deferred mail then leaves by itself, but failed mail must be sent again.",
        ("mailraft doctor --only services", "mailraft queue list"),
        "docs/outgoing-mail.md#retries-and-failures",
    ),
    "sending-limit": AlarmRunbook(
        "Ask the user, or look for the account in Postfix's log. If its password was stolen, "
        "disable the account, change the password and check its Sieve script. Otherwise raise its "
        "limit.",
        ("mailraft account sending-limits ACCOUNT",),
        "docs/sending.md#an-account-reaches-its-limit",
    ),
    "suppression-list-full": AlarmRunbook(
        "Remove the listed addresses from the sender's own records, and then from the list. Until "
        "then, further addresses that fail or complain keep receiving mail.",
        ("mailraft account suppressions ACCOUNT",),
        "docs/sending.md#a-full-list",
    ),
    "cold-unavailable": _COLD,
    "cold-stalled": _COLD,
    "cold-shared": AlarmRunbook(
        "Find the cluster that was started from a copy of the data directories, and stop it.",
        ("mailraft cold status",),
        "docs/runbooks/cold-storage-shared.md",
    ),
}


def find_runbook(alarm_id: str) -> AlarmRunbook:
    """Return the runbook of an alarm such as node-silent/2, which a later release may raise."""
    return RUNBOOKS.get(alarm_id.partition("/")[0], _UNKNOWN)
