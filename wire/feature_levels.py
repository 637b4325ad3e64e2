"""Feature levels, which record the features that every node of a cluster supports.

Each level stands for additions that a release makes to log commands, stored records and the cluster
map. A level is enabled after all nodes run a release that supports it. Until then, no node proposes
a command that needs the level, so a downgrade to the previous release remains possible. See
docs/upgrade.md and docs/design/cluster.md.

A release closes its level, which never changes again. The level of the next release is open, so two
development versions may support different parts of it. They enable it only if the environment
variable MAILRAFT_ENABLE_OPEN_LEVEL is 1, as it is in the tests.

A node handles unknown data from a newer release as follows:

- A command in the Raft log: the node stops the affected replica.
- A field in a known command or stored record: the node preserves the field's bytes but ignores the
  field, so its replica would diverge from newer replicas.
- A field in a map file, or a setting in a configuration file: the node rejects the file.
- A field in a cluster map, handshake, replication frame or status report received over the network:
  the node ignores the field.
- An RPC between nodes: the node returns UNIMPLEMENTED, and the caller continues without that RPC.
- A page token in a new format: the node returns BAD_PAGE_TOKEN, so a new token format requires a
  feature level.
- A stored record with an unknown key: the node leaves the record unchanged.

After a level is enabled, three checks keep an older release out of the cluster: the format marker
in the node's data directory, the handshake with its peers, and its own check of the cluster map.

These alternatives were rejected:

- If features were enabled as soon as all nodes reported a new version, restarting the last node
  would immediately make a downgrade impossible.
- Storing the feature level in the log of each shard would take up to 4,096 commands to record what
  one cluster map update records.
- Checking the feature level in the state machine would make replicas diverge whenever they had
  different versions of the cluster map.
- A separate switch for each feature would create combinations of features that are never tested.
"""

from __future__ import annotations

import functools
import os
from collections.abc import Iterable, Mapping
from types import MappingProxyType

from google.protobuf.descriptor import Descriptor, EnumDescriptor, FieldDescriptor
from google.protobuf.message import Message

from mailraft.wire import errors

# This table maps each feature level to the version that introduced it.
VERSIONS = MappingProxyType(
    {
        1: "0.2.0",
        2: "0.3.0",
        3: "0.4.0",
        4: "0.5.0",
        5: "0.6.0",
        6: "0.7.0",
        7: "0.8.0",
        8: "1.0.0",
        9: "1.1.0.dev0",
        10: "1.1.0",
    }
)
LEVEL = max(VERSIONS)  # This is the highest level that this version supports.
RELEASED_LEVEL = 10  # This is the level of the newest release in CHANGELOG.md.
# An early development version enabled this level in its clusters, so nothing may be added to it.
EMPTY_LEVEL = 9
CLOSED_LEVEL = max(RELEASED_LEVEL, EMPTY_LEVEL)  # New formats need a higher level than this one.
OPEN_LEVEL_VARIABLE = "MAILRAFT_ENABLE_OPEN_LEVEL"

FIRST = 1  # This level applies where none is recorded.
# Nodes know the cluster's undelete window, and commands carry it.
UNDELETE_WINDOW = 2
# Bodies are compressed with the mail dictionary (mailraft.wire.bodies).
MAIL_DICTIONARY = 2
# Accounts can have passwords, and the cluster can store aliases.
LOGINS = 3
# In a search over all mailboxes, a page token names a message instead of a UID in a mailbox.
SEARCH_CURSORS = 3
# Stored messages are parsed again when the parser has changed.
DERIVE_AGAIN = 3
# A migrated mailbox can keep the UIDs that it had on another server.
KEPT_UIDS = 3
# Commands carry the size of a maintenance step.
SMALL_STEPS = 3
# Duplicates of messages share an EMAILID, may exceed the quota, and can result from a move.
IMAP_COPIES = 4
# A command can be conditional on the incarnation of its account.
INCARNATIONS = 4
# A message can have the internal time 0.
ZERO_TIME = 4
# A migrated mailbox continues above the MODSEQ that it had on another server.
MODSEQ_FLOOR = 4
# More password hash schemes are supported, and weak hashes are replaced at login.
PASSWORD_SCHEMES = 4
# Nodes accept the consistency level LEASE, and leaders serve such reads under a lease.
LEASE_READS = 4
# Accounts can have documents.
DOCUMENTS = 4
SIEVE_NOTIFY = 5  # Sieve scripts may require enotify, notify and imapflags.
# The cluster settings include a default quota for new accounts.
DEFAULT_QUOTA = 4
# Accounts can be disabled, logins are recorded and can be revoked, and nodes relay session queries.
SESSIONS = 4
# A replica can be a witness, which stores the log but has no state.
WITNESSES = 4
# Old bodies can be moved to object storage.
COLD_STORAGE = 4
# A shard claims its packs in the bucket, which reveals a copy of the cluster, and can be detached.
COLD_CLAIMS = 5
# A restore or a rename can store messages regardless of the quota.
IGNORE_QUOTA = 5
# The append that fills an account can exceed its quota by a given amount.
QUOTA_GRACE = 5
# A busy shard resets its count of request ids instead of rejecting writes.
REQUEST_COUNT_RESET = 5
# The name of a deleted mailbox is kept during its undelete window.
MAILBOX_TOMBSTONES = 5
# One entry of the queue can hold a redirect to several addresses.
SHARED_REDIRECTS = 5
# An account can be frozen, and can exchange its name with an alias atomically.
RENAMES = 5
# Nodes accept the calls that another node forwards for a caller without a cluster map.
FORWARDING = 5
# A shard can be split.
SPLITS = 5
# Shards store pointers from folded names to the spellings of accounts and aliases.
NAME_POINTERS = 5
# Accounts store access rights, and nodes enforce them for calls that name a principal.
SHARING = 5
# Cluster settings make the Trash and Junk mailboxes expunge their old messages.
EXPIRY = 5
# Disabling or enabling an account ends its sessions in the web process.
WEB_SESSIONS = 5
# The weight of a node can be changed.
NODE_WEIGHTS = 6
# A node registers itself, and the map binds its name to its volume.
NODE_REGISTRATION = 6
# On a full disk, bodies have a short grace period, and expunged messages can be purged early.
EARLY_PURGE = 6
# The election timeout is a cluster setting, and the length of a lease follows it.
ELECTION_TIMEOUT = 6
# A shard records the jumps of its clock, and can rewind it.
CLOCK_JUMPS = 6
# Domains and the address policy are stored, and nodes protect them from gateways.
DOMAINS = 6
# An alias can be set or deleted on the condition that it has not changed.
ALIAS_ETAGS = 6
# Gateways register their gRPC listeners, and nodes forward the calls of ROUTE_GATEWAY to them.
GATEWAY_CALLS = 6
# An account can replace an alias without receiving the mail of the lists that name the alias.
NEW_OWNERS = 6
# The members of a disabled team mailbox cannot write to it. Their reads need no level to fail.
DISABLED_TEAMS = 6
# Gateways send the out-of-office reply of an account, and the web process may change it.
OUT_OF_OFFICE = 6
# Gateways accept mail for sending, within limits, and an append can replace a message.
SUBMISSIONS = 6
# The preview of a message skips padding, and shows the text of opaque signed mail.
PARSER_VERSION_3 = 6
# Shards record their changes and the causes for WatchFeed, and cursors name their cluster.
FEED = 6
# A message that links several threads merges them.
THREAD_MERGES = 6
# A change of keywords or a move can select a thread.
THREAD_WRITES = 6
# State tokens identify the rights of a delegate of single mailboxes, who can then list changes.
SHARED_CHANGES = 6
# One command changes keywords and mailboxes, lists are sorted by keyword, and changes name threads.
# Reads can hide the messages that have the Deleted flag.
JMAP = 6
# The cluster settings can name the zones whose nodes lead.
LEADER_ZONES = 6
# Certificates can be revoked.
CERTIFICATE_REVOCATION = 7
# A new upload evicts the oldest one, and the uploads of deliveries have a limit of their own.
UPLOAD_EVICTION = 7
# The collections of mailraft's own documents do not count towards the limit of an account.
RESERVED_COLLECTIONS = 7
# Submissions can have labels, and the feed records what became of them.
SUBMISSION_EVENTS = 7
# Gateways keep suppression lists, and mail can expire, be cancelled late and have no Sent copy.
SENDING_OPTIONS = 7
# The sending limits of the cluster can apply to SMTP submission, Sieve and forwarding.
SHARED_SENDING_LIMITS = 7
# Leaders check the precondition of a recipient, so gateways can cache their lookups.
RECIPIENT_PRECONDITIONS = 7
# Gateways store push subscriptions, and nodes delete those of an account that is disabled.
PUSH_SUBSCRIPTIONS = 7
# A domain can have an old server, which receives the mail of the accounts that have not moved.
SPLIT_DELIVERY = 7
# Nodes send heartbeats on watch streams so often that a short silence means a failure.
FREQUENT_HEARTBEATS = 8
# The metadata of a message names the fields of the envelope that its header repeats.
PARSER_VERSION_4 = 7
# The logins of a disabled account stay revoked after it is enabled again.
LOGIN_REVOCATION = 8
# mailraft's own attributes outlast the updates of applications, and have a limit of their own.
RESERVED_ATTRIBUTES = 8
# The feed follows the submissions of an account across its renames.
RENAME_HISTORY = 8
# Nodes store the pointer through which a grantee finds a share.
SHARE_POINTERS = 8
# Nodes store the pointers through which a login finds the aliases of its account.
TARGET_POINTERS = 8
# A forced recovery records how much of each account has survived it.
DIVERGENCE_POINTS = 8
# The cluster map shows an unfinished restore, which can install the shards of a backup.
CLUSTER_RESTORE = 10
# A new account numbers its messages and mailboxes from the clock, and a copy above its source.
UNIQUE_IDS = 10
# Tombstones are archived, and leaders remove what deleted accounts and aliases have left behind.
LEFTOVERS = 10
# A reply can join the thread of a message that has no Message-ID.
ANSWERED_MESSAGES = 10

# A node sends its feature level under this key in the response to a Hello.
_METADATA_KEY = "mailraft-feature-level"
METADATA = ((_METADATA_KEY, str(LEVEL)),)

# This table gives the level of each field and enum value (as TYPE.VALUE) that was added after level
# 1. Below that level, no command that uses it is proposed and no record stores it. `make lint`
# fails for an addition that is in neither GATED nor UNGATED.
GATED: Mapping[str, int] = MappingProxyType(
    {
        "mailraft.internal.v1.MetaHeadRecord.feature_level": 2,
        "mailraft.v1.ClusterMap.feature_level": 2,
        # This field existed earlier, but had no effect.
        "mailraft.v1.Settings.undelete_window_ms": UNDELETE_WINDOW,
        "mailraft.v1.LevelPolicy.undelete_window_ms": UNDELETE_WINDOW,
        "mailraft.internal.v1.Command.undelete_window_ms": UNDELETE_WINDOW,
        "mailraft.internal.v1.Command.grantee_ids": SHARING,
        "mailraft.internal.v1.Selection.is_thread": THREAD_WRITES,
        "mailraft.internal.v1.Selection.resume_message": THREAD_WRITES,
        "mailraft.internal.v1.MoveMessages.thread_sources": THREAD_WRITES,
        "mailraft.internal.v1.ChangeOutcome.resume_message": THREAD_WRITES,
        "mailraft.internal.v1.MapOutcome.resume_message": THREAD_WRITES,
        "mailraft.internal.v1.Command.set_rights": SHARING,
        "mailraft.internal.v1.Reply.rights": SHARING,
        "mailraft.internal.v1.GranteeRecord": SHARING,
        "mailraft.internal.v1.GrantSummaryRecord": SHARING,
        "mailraft.internal.v1.UploadRecord.uploader": SHARING,
        "mailraft.internal.v1.UpdateAccount.end_web_sessions": WEB_SESSIONS,
        "mailraft.internal.v1.UpdateAccount.end_push_subscriptions": PUSH_SUBSCRIPTIONS,
        "mailraft.internal.v1.UpdateAccount.revoke_logins": LOGIN_REVOCATION,
        "mailraft.internal.v1.LastLoginRecord.disabled_modseq": LOGIN_REVOCATION,
        "mailraft.v1.Settings.leader_zones": LEADER_ZONES,
        "mailraft.v1.LevelPolicy.leader_zones": LEADER_ZONES,
        "mailraft.v1.Settings.election_timeout_ms": ELECTION_TIMEOUT,
        "mailraft.v1.LevelPolicy.election_timeout_ms": ELECTION_TIMEOUT,
        "mailraft.v1.Settings.purge_when_full": EARLY_PURGE,
        "mailraft.v1.LevelPolicy.purge_when_full": EARLY_PURGE,
        "mailraft.internal.v1.Command.purge_expunged": EARLY_PURGE,
        "mailraft.internal.v1.CollectBodies.short_grace": EARLY_PURGE,
        "mailraft.internal.v1.Append.replaced_message": SUBMISSIONS,
        "mailraft.internal.v1.Append.is_submission": SUBMISSIONS,
        "mailraft.v1.Settings.send_recipients_per_hour": SUBMISSIONS,
        "mailraft.v1.Settings.send_recipients_per_day": SUBMISSIONS,
        "mailraft.v1.LevelPolicy.send_recipients_per_hour": SUBMISSIONS,
        "mailraft.v1.LevelPolicy.send_recipients_per_day": SUBMISSIONS,
        "mailraft.v1.Settings.send_limits_all_mail": SHARED_SENDING_LIMITS,
        "mailraft.v1.LevelPolicy.send_limits_all_mail": SHARED_SENDING_LIMITS,
        "mailraft.internal.v1.Command.expire_messages": EXPIRY,
        "mailraft.internal.v1.DoChore.keep_recoverable": EXPIRY,
        "mailraft.internal.v1.UpdateMailbox.record_role_change": EXPIRY,
        "mailraft.internal.v1.MailboxRecord.role_changed_ms": EXPIRY,
        "mailraft.internal.v1.RetentionRule.ignore_default": EXPIRY,
        "mailraft.v1.Settings.trash_expunge_after_ms": EXPIRY,
        "mailraft.v1.Settings.junk_expunge_after_ms": EXPIRY,
        "mailraft.v1.LevelPolicy.trash_expunge_after_ms": EXPIRY,
        "mailraft.v1.LevelPolicy.junk_expunge_after_ms": EXPIRY,
        "mailraft.internal.v1.Command.split": SPLITS,
        "mailraft.internal.v1.Reply.split": SPLITS,
        "mailraft.internal.v1.SplitRecord": SPLITS,
        "mailraft.internal.v1.ForkRecord": SPLITS,
        "mailraft.internal.v1.ControlService.ChangeSplit": SPLITS,
        "mailraft.internal.v1.ReplicaReport.split": SPLITS,
        "mailraft.internal.v1.ReplicaReport.fork_token": SPLITS,
        "mailraft.internal.v1.ReplicaReport.fork_copied_bytes": SPLITS,
        "mailraft.internal.v1.SurveyResponse.is_splitting": SPLITS,
        "mailraft.v1.Shard.origin": SPLITS,
        "mailraft.internal.v1.MetaCommand.record_split": SPLITS,
        "mailraft.internal.v1.MetaHeadRecord.last_child_shard": SPLITS,
        "mailraft.internal.v1.MetaJobRecord.child_voters": SPLITS,
        "mailraft.internal.v1.MetaJobRecord.parent_version": SPLITS,
        "mailraft.v1.JobSpec.split": SPLITS,
        "mailraft.v1.Settings.auto_split": SPLITS,
        "mailraft.v1.Settings.split_bytes": SPLITS,
        "mailraft.v1.Settings.split_writes_per_s": SPLITS,
        "mailraft.v1.LevelPolicy.auto_split": SPLITS,
        "mailraft.internal.v1.Command.set_password": LOGINS,
        "mailraft.internal.v1.Command.set_alias": LOGINS,
        "mailraft.internal.v1.Command.derive_again": DERIVE_AGAIN,
        "mailraft.internal.v1.DerivationRecord": DERIVE_AGAIN,
        "mailraft.internal.v1.UpdateMailbox.uid_validity": KEPT_UIDS,
        "mailraft.internal.v1.UpdateMailbox.uid_next": KEPT_UIDS,
        "mailraft.internal.v1.AppendItem.uid": KEPT_UIDS,
        "mailraft.internal.v1.Command.step_messages": SMALL_STEPS,
        "mailraft.internal.v1.MoveMessages.duplicate": IMAP_COPIES,
        "mailraft.internal.v1.CopyMessages.record_original": IMAP_COPIES,
        "mailraft.internal.v1.CopyMessages.exceed_quota": IMAP_COPIES,
        "mailraft.internal.v1.MessageRecord.original_message": IMAP_COPIES,
        "mailraft.internal.v1.Command.incarnation": INCARNATIONS,
        "mailraft.internal.v1.DeliverRecipient.incarnation": INCARNATIONS,
        "mailraft.internal.v1.Deliver.zero_time": ZERO_TIME,
        "mailraft.internal.v1.AppendItem.zero_time": ZERO_TIME,
        "mailraft.internal.v1.UpdateMailbox.modseq_floor": MODSEQ_FLOOR,
        "mailraft.internal.v1.DoChore.keep_modseq_floor": MODSEQ_FLOOR,
        "mailraft.internal.v1.SetPassword.if_hash": PASSWORD_SCHEMES,
        "mailraft.v1.Consistency.CONSISTENCY_LEASE": LEASE_READS,
        "mailraft.internal.v1.Command.write_documents": DOCUMENTS,
        "mailraft.internal.v1.Append.document_changes": DOCUMENTS,
        "mailraft.internal.v1.ChoreKind.CHORE_KIND_PURGE_DOCUMENTS": DOCUMENTS,
        "mailraft.internal.v1.Reply.documents": DOCUMENTS,
        "mailraft.internal.v1.DocumentRecord": DOCUMENTS,
        "mailraft.internal.v1.DocumentSummaryRecord": DOCUMENTS,
        "mailraft.internal.v1.ObjectChange.name": DOCUMENTS,
        "mailraft.internal.v1.ObjectKind.OBJECT_KIND_DOCUMENT": DOCUMENTS,
        "mailraft.v1.Settings.default_max_bytes": DEFAULT_QUOTA,
        "mailraft.v1.Settings.default_max_messages": DEFAULT_QUOTA,
        "mailraft.v1.LevelPolicy.default_max_bytes": DEFAULT_QUOTA,
        "mailraft.v1.LevelPolicy.default_max_messages": DEFAULT_QUOTA,
        "mailraft.v1.Settings.cold_after_ms": COLD_STORAGE,
        "mailraft.v1.Settings.cold_recall": COLD_STORAGE,
        "mailraft.v1.Settings.cold_grace_ms": COLD_STORAGE,
        "mailraft.v1.Settings.cold_repack_after_ms": COLD_STORAGE,
        "mailraft.v1.Settings.cold_pack_bytes": COLD_STORAGE,
        "mailraft.v1.Settings.cold_pack_wait_ms": COLD_STORAGE,
        "mailraft.v1.LevelPolicy.cold_after_ms": COLD_STORAGE,
        "mailraft.v1.LevelPolicy.cold_recall": COLD_STORAGE,
        "mailraft.v1.LevelPolicy.cold_grace_ms": COLD_STORAGE,
        "mailraft.v1.LevelPolicy.cold_repack_after_ms": COLD_STORAGE,
        "mailraft.v1.LevelPolicy.cold_pack_bytes": COLD_STORAGE,
        "mailraft.v1.LevelPolicy.cold_pack_wait_ms": COLD_STORAGE,
        "mailraft.internal.v1.UpdateAccount.disabled": SESSIONS,
        "mailraft.internal.v1.AccountRecord.disabled": SESSIONS,
        "mailraft.internal.v1.SetPassword.track_revocation": SESSIONS,
        "mailraft.internal.v1.PasswordRecord.modseq": SESSIONS,
        "mailraft.internal.v1.Command.record_login": SESSIONS,
        "mailraft.internal.v1.LastLoginRecord": SESSIONS,
        "mailraft.internal.v1.MetaCommand.set_node_weight": NODE_WEIGHTS,
        "mailraft.internal.v1.MetaCommand.register_node": NODE_REGISTRATION,
        "mailraft.internal.v1.SeedService.JoinCluster": NODE_REGISTRATION,
        "mailraft.v1.ClusterMap.restore": CLUSTER_RESTORE,
        "mailraft.v1.Shard.added_by_restore": CLUSTER_RESTORE,
        "mailraft.internal.v1.MetaCommand.change_restore": CLUSTER_RESTORE,
        "mailraft.internal.v1.MetaHeadRecord.restore": CLUSTER_RESTORE,
        "mailraft.internal.v1.MetaHeadRecord.installed_fingerprint": CLUSTER_RESTORE,
        "mailraft.internal.v1.MetaHeadRecord.web_documents": CLUSTER_RESTORE,
        "mailraft.internal.v1.RestoreService.GetRestore": CLUSTER_RESTORE,
        "mailraft.internal.v1.RestoreService.ChangeRestore": CLUSTER_RESTORE,
        "mailraft.internal.v1.InstallService.MeasureSpace": CLUSTER_RESTORE,
        "mailraft.internal.v1.InstallService.InstallShard": CLUSTER_RESTORE,
        "mailraft.v1.Node.registration_id": NODE_REGISTRATION,
        "mailraft.v1.ClusterMap.revocations": CERTIFICATE_REVOCATION,
        "mailraft.internal.v1.MetaCommand.revoke_certificates": CERTIFICATE_REVOCATION,
        "mailraft.internal.v1.MetaCommand.unrevoke_certificates": CERTIFICATE_REVOCATION,
        "mailraft.internal.v1.MetaHeadRecord.revocations": CERTIFICATE_REVOCATION,
        "mailraft.internal.v1.RecordShard.revocations": CERTIFICATE_REVOCATION,
        "mailraft.v1.Node.witness": WITNESSES,
        "mailraft.v1.Replica.witness": WITNESSES,
        "mailraft.v1.JobSpec.promote": WITNESSES,
        "mailraft.internal.v1.Append.cause": FEED,
        "mailraft.internal.v1.Command.start_feed": FEED,
        "mailraft.internal.v1.ClockRecord.next_feed_sequence": FEED,
        "mailraft.internal.v1.FeedHeadRecord": FEED,
        "mailraft.internal.v1.FeedRecord": FEED,
        "mailraft.internal.v1.FeedRecord.submission_changes": SUBMISSION_EVENTS,
        "mailraft.internal.v1.DocumentChange.submission_changes": SUBMISSION_EVENTS,
        "mailraft.internal.v1.FeedRecord.rename_history": RENAME_HISTORY,
        "mailraft.internal.v1.DocumentChange.with_rename_history": RENAME_HISTORY,
        "mailraft.internal.v1.FeedMailboxRecord": FEED,
        "mailraft.internal.v1.Append.ignore_quota": IGNORE_QUOTA,
        "mailraft.internal.v1.Append.quota_grace_bytes": QUOTA_GRACE,
        "mailraft.internal.v1.BeginUpload.ignore_quota": IGNORE_QUOTA,
        "mailraft.internal.v1.BeginUpload.evict_oldest": UPLOAD_EVICTION,
        "mailraft.internal.v1.BeginUpload.for_delivery": UPLOAD_EVICTION,
        "mailraft.internal.v1.UploadRecord.for_delivery": UPLOAD_EVICTION,
        "mailraft.internal.v1.Command.reset_request_count": REQUEST_COUNT_RESET,
        "mailraft.internal.v1.Command.cold": COLD_STORAGE,
        "mailraft.internal.v1.Reply.cold": COLD_STORAGE,
        "mailraft.internal.v1.ColdBodyRecord": COLD_STORAGE,
        "mailraft.internal.v1.ColdShardRecord": COLD_STORAGE,
        "mailraft.internal.v1.PackRecord": COLD_STORAGE,
        "mailraft.internal.v1.CreateAccount.replaced_alias_targets": RENAMES,
        "mailraft.internal.v1.CreateAccount.new_owner": NEW_OWNERS,
        "mailraft.internal.v1.Command.merge_threads": THREAD_MERGES,
        "mailraft.internal.v1.ChoreKind.CHORE_KIND_MERGE_THREADS": THREAD_MERGES,
        "mailraft.internal.v1.ThreadRecord": THREAD_MERGES,
        "mailraft.internal.v1.AccountRecord.highest_merged_thread": THREAD_MERGES,
        "mailraft.internal.v1.MessageRecord.original_thread": THREAD_MERGES,
        "mailraft.internal.v1.ExpungedRecord.holds_thread": THREAD_MERGES,
        "mailraft.internal.v1.ObjectChange.previous_thread": THREAD_MERGES,
        "mailraft.internal.v1.Command.close_disabled_team": DISABLED_TEAMS,
        "mailraft.internal.v1.UpdateMemberships.add_keywords": JMAP,
        "mailraft.internal.v1.UpdateMemberships.remove_keywords": JMAP,
        "mailraft.internal.v1.Command.record_marks": JMAP,
        "mailraft.internal.v1.Command.collections_level": RESERVED_COLLECTIONS,
        "mailraft.internal.v1.Command.attributes_level": RESERVED_ATTRIBUTES,
        "mailraft.internal.v1.UpdateAccount.keep_reserved_attributes": RESERVED_ATTRIBUTES,
        "mailraft.internal.v1.UpdateMailbox.keep_reserved_attributes": RESERVED_ATTRIBUTES,
        "mailraft.internal.v1.DeleteMailbox.ignore_deleted": JMAP,
        "mailraft.internal.v1.ObjectChange.was_marked": JMAP,
        "mailraft.internal.v1.ObjectChange.is_marked": JMAP,
        "mailraft.internal.v1.ObjectChange.marked_thread": JMAP,
        "mailraft.internal.v1.UpdateAccount.freeze_ms": RENAMES,
        "mailraft.internal.v1.DeleteAccount.alias_target": RENAMES,
        "mailraft.internal.v1.AccountRecord.frozen_until_ms": RENAMES,
        "mailraft.internal.v1.Command.update_name_pointers": NAME_POINTERS,
        "mailraft.internal.v1.CreateAccount.pointer_round": NAME_POINTERS,
        "mailraft.internal.v1.SetAlias.pointer_round": NAME_POINTERS,
        "mailraft.internal.v1.UpdateAccount.pointer_round": TARGET_POINTERS,
        "mailraft.internal.v1.DeleteAccount.pointer_round": TARGET_POINTERS,
        "mailraft.internal.v1.SetAlias.if_etag": ALIAS_ETAGS,
        "mailraft.internal.v1.SetAlias.if_absent": ALIAS_ETAGS,
        "mailraft.internal.v1.SetAlias.keep_created_time": ALIAS_ETAGS,
        "mailraft.internal.v1.NamePointersRecord": NAME_POINTERS,
        "mailraft.internal.v1.NamePointerService.WritePointers": NAME_POINTERS,
        "mailraft.internal.v1.NamePointerService.ScanNames": NAME_POINTERS,
        "mailraft.internal.v1.NamePointerService.ReadDomain": DOMAINS,
        "mailraft.internal.v1.SharePointerService.WriteSharePointer": SHARE_POINTERS,
        "mailraft.internal.v1.GrantChange.is_unlisted": SHARE_POINTERS,
        "mailraft.internal.v1.GranteeRecord.is_unlisted": SHARE_POINTERS,
        "mailraft.internal.v1.DeleteMailbox.keep_tombstone": MAILBOX_TOMBSTONES,
        "mailraft.internal.v1.MailboxTombstone": MAILBOX_TOMBSTONES,
        "mailraft.internal.v1.DivergencePointRecord": DIVERGENCE_POINTS,
        "mailraft.internal.v1.AppendItem.answered_message": ANSWERED_MESSAGES,
        "mailraft.internal.v1.CreateAccount.first_message": UNIQUE_IDS,
        "mailraft.internal.v1.CreateAccount.first_mailbox": UNIQUE_IDS,
        "mailraft.internal.v1.DeleteAccount.record_next_mailbox": UNIQUE_IDS,
        "mailraft.internal.v1.AccountTombstone.next_mailbox": UNIQUE_IDS,
        "mailraft.internal.v1.DeleteAccount.archive_tombstone": LEFTOVERS,
        "mailraft.internal.v1.Command.remove_leftovers": LEFTOVERS,
        "mailraft.internal.v1.AccountTombstone.applied_floors": LEFTOVERS,
        "mailraft.internal.v1.TombstoneArchiveRecord": LEFTOVERS,
        "mailraft.internal.v1.ArchivedSpellingsRecord": LEFTOVERS,
        "mailraft.internal.v1.ChoreKind.CHORE_KIND_PURGE_MAILBOX": MAILBOX_TOMBSTONES,
        "mailraft.internal.v1.UndeleteMessages.ignore_quota": IGNORE_QUOTA,
        "mailraft.internal.v1.Command.adjust_clock": CLOCK_JUMPS,
        "mailraft.internal.v1.MetaCommand.adjust_clock": CLOCK_JUMPS,
        "mailraft.internal.v1.ClockHistoryRecord": CLOCK_JUMPS,
        "mailraft.internal.v1.ClockRecord.request_floor_ms": CLOCK_JUMPS,
        "mailraft.internal.v1.ExpungedRecord.postponed_ms": CLOCK_JUMPS,
        "mailraft.internal.v1.ClockService.RewindClocks": CLOCK_JUMPS,
        "mailraft.internal.v1.ColdCommand.renew_claim": COLD_CLAIMS,
        "mailraft.internal.v1.ColdCommand.begin_detach": COLD_CLAIMS,
        "mailraft.internal.v1.ColdCommand.finish_detach": COLD_CLAIMS,
        "mailraft.internal.v1.ColdShardRecord.claims": COLD_CLAIMS,
        "mailraft.internal.v1.ColdShardRecord.claim_history": COLD_CLAIMS,
        "mailraft.internal.v1.ColdShardRecord.is_detaching": COLD_CLAIMS,
    }
)
# This table lists the additions that need no feature level, each with the reason.
UNGATED: Mapping[str, str] = MappingProxyType(
    {
        "mailraft.v1.WriteOptions.on_behalf_of": "only the deletion log uses it",
        "mailraft.internal.v1.Hello.feature_level": "older nodes ignore it",
        "mailraft.internal.v1.Hello.from_address": "older nodes ignore it",
        "mailraft.internal.v1.Hello.registration_id": "older nodes ignore it",
        "mailraft.internal.v1.SeedService.ProbeSeed": "an older node counts as a silent seed",
        "mailraft.internal.v1.SeedService.InitCluster": "it follows a successful ProbeSeed",
        "mailraft.internal.v1.RepairService.ReadBodies": "an older node counts as a silent one",
        "mailraft.internal.v1.RepairService.RequestRebuild": "without it, the digests decide",
        "mailraft.internal.v1.ReplicaDigests.missing_bodies": "older nodes ignore it",
        "mailraft.internal.v1.GetDigestsRequest.agreed_indexes": "older nodes send all digests",
        "mailraft.internal.v1.ReportResponse.damaged_replicas": "it only raises alarms",
        "mailraft.internal.v1.ReportRequest.known_replicas_version": "older nodes send all",
        "mailraft.internal.v1.ReportResponse.replicas_version": "older controllers ask for all",
        "mailraft.internal.v1.ScrubResponse.disk_repairs": "it is only displayed",
        "mailraft.internal.v1.ScrubResponse.unchecked_packs": "it is only displayed",
        "mailraft.internal.v1.ScrubResponse.damaged_replicas": "it is only displayed",
        "mailraft.internal.v1.ErasureRecord": "it is local, and older nodes ignore its key",
        "mailraft.internal.v1.ArchivePositionsRecord": "older nodes ignore its local key",
        "mailraft.internal.v1.ReportRequest.verify": "older nodes report without a test",
        "mailraft.internal.v1.ReportResponse.voting": "without it, a node's links are unknown",
        "mailraft.internal.v1.LinkReport.certificate_revoked": "it only raises an alarm",
        "mailraft.internal.v1.AppendEntries.stream_position": "older nodes ignore it",
        "mailraft.internal.v1.AppendReply.stream_position": "without it, each group has a window",
        "mailraft.internal.v1.AppendReply.batching": "older nodes send the commit index promptly",
        "mailraft.internal.v1.AppendReply.apply_backlog": "older nodes choose a target without it",
        "mailraft.internal.v1.ReportResponse.clocks": "older controllers raise no alarm for it",
        "mailraft.internal.v1.Heartbeat.agreed_ms": "older nodes use their own clock",
        "mailraft.internal.v1.Heartbeat.map_epoch": "older nodes only watch a peer's map",
        "mailraft.internal.v1.ReportRequest.recovery_point": "older nodes ignore it",
        "mailraft.internal.v1.ReportResponse.monotonic_ms": "without it, no recovery point is sent",
        "mailraft.internal.v1.SurveyedReplica.data_age_ms": "it is only displayed",
        "mailraft.internal.v1.LedGroup.follower": "older nodes make no promise",
        "mailraft.internal.v1.LedGroup.lease_number": "older nodes make no promise",
        "mailraft.internal.v1.HeartbeatAck.promise_ms": "older nodes use no lease",
        "mailraft.internal.v1.HeartbeatAck.unpromised_groups": "older nodes use no lease",
        "mailraft.internal.v1.TimeoutNow.lease_number": "0 overrides the fewest promises",
        "mailraft.internal.v1.RequestVote.lease_number": "0 overrides the fewest promises",
        "mailraft.internal.v1.MetaCommand.enable_level": (
            "FinalizeUpgrade proposes it only after all nodes have reported that they support it"
        ),
        "mailraft.internal.v1.MetaCommand.record_forced": (
            "only a forced replica proposes it, as the sole voter; an older replica stops there"
        ),
        "mailraft.internal.v1.GroupRecord.lost": (
            "it is local to one node, and older releases query the peers anyway"
        ),
        "mailraft.internal.v1.PasswordRecord": "only SetPassword writes it, which is gated",
        "mailraft.internal.v1.AliasRecord": "only SetAlias writes it, which is gated",
        "mailraft.internal.v1.BackupService.ReadContents": (
            "without it, a restore reads the bodies instead"
        ),
        "mailraft.internal.v1.ReadShardBegin.configuration_version": (
            "without it, a backup uses the cluster map"
        ),
        "mailraft.internal.v1.ReadLogResponse.configuration_version": (
            "without it, log archiving uses the cluster map"
        ),
        "mailraft.internal.v1.BackupService.RenewStoreToken": (
            "without it, a backup cannot detect a copy of the cluster"
        ),
        "mailraft.internal.v1.DeletionLogService.ListDeletions": "the caller names older nodes",
        "mailraft.internal.v1.AuditService.ListDamage": "the caller falls back to Scrub",
        "mailraft.internal.v1.AuditService.ListLostMessages": "older nodes report no lost bodies",
        "mailraft.internal.v1.AuditBodiesResponse.unreadable_count": "it is only displayed",
        "mailraft.internal.v1.AuditBodiesResponse.unreadable": "it is only displayed",
        "mailraft.internal.v1.AuditBodiesResponse.scan_error": "it is only displayed",
        "mailraft.internal.v1.BackupService.ReplaceBodies": "older nodes report no lost bodies",
        "mailraft.internal.v1.BackupService.RepairBodies": "a restore names the unchecked nodes",
        "mailraft.internal.v1.ReadShardRequest.omit_unreadable_bodies": (
            "an older node fails the read, and the backup tries the other replicas"
        ),
        "mailraft.internal.v1.ReadShardRequest.wanted_bodies": "they stay omitted from the backup",
        "mailraft.internal.v1.ReadShardRequest.bodies_only": "the caller discards the state",
        "mailraft.internal.v1.ReadShardResponse.omission": "it is sent only on request",
        "mailraft.internal.v1.BackupStatus.omission": "it only raises an alarm",
        "mailraft.internal.v1.ShardBackupStatus.omitted_bodies": "it only raises an alarm",
        "mailraft.internal.v1.BackupService.RecordBackup": "the time is only displayed",
        "mailraft.internal.v1.ReportResponse.last_backup_time_ms": "it is only displayed",
        "mailraft.internal.v1.BackupService.RecordStatus": "the status only raises alarms",
        "mailraft.internal.v1.ReportResponse.backup_status": "it only raises alarms",
        "mailraft.internal.v1.ReportResponse.saturation_percent": "it is only displayed",
        "mailraft.v1.AdminService.PollAlarms": "without it, a gateway mails no alarms",
        "mailraft.v1.AdminService.ReportRelayProblem": "it only raises an alarm",
        "mailraft.v1.AdminService.ReportCertificates": "it only raises alarms",
        "mailraft.internal.v1.ReportResponse.limited_accounts": "it only raises an alarm",
        "mailraft.internal.v1.ReportResponse.full_suppression_lists": "it only raises an alarm",
        "mailraft.internal.v1.RenewStoreTokenResponse.disk_id": (
            "without it, a majority of replaced disks is taken for a copy of the cluster"
        ),
        "mailraft.internal.v1.RenewStoreTokenResponse.time_ms": (
            "without it, a backup is dated by the backup host"
        ),
        "mailraft.internal.v1.ShardLog.configuration_version": "it is stored only in backups",
        "mailraft.internal.v1.ShardLog.time_ms": "it is stored only in backups",
        "mailraft.internal.v1.ReportResponse.auto_rebalance": (
            "an older controller waits for an operator to start the rebalance"
        ),
        "mailraft.internal.v1.AuditBodiesResponse.cold": "older nodes have no cold bodies",
        "mailraft.internal.v1.ReadShardRequest.skip_lost_bodies": "older nodes have no cold bodies",
        "mailraft.internal.v1.CheckPacksRequest.list_messages": "the list is only displayed",
        "mailraft.internal.v1.CheckPacksResponse.reference": "it is sent only on request",
        "mailraft.internal.v1.PackService.CheckPacks": "older nodes have no packs",
        "mailraft.internal.v1.PackService.SalvagePacks": "older nodes have no packs",
        "mailraft.internal.v1.PackService.RestoreBodies": "older nodes have no packs",
        "mailraft.internal.v1.PackService.MoveMessages": "older nodes have no packs",
        "mailraft.internal.v1.PackService.DropUnknownPacks": "older nodes have no packs",
        "mailraft.internal.v1.ScrubResponse.lost_packs": "older nodes have no cold bodies",
        "mailraft.internal.v1.AuditService.Scrub": "operator tools work without it",
        "mailraft.internal.v1.InspectService.Hot": "operator tools work without it",
        "mailraft.internal.v1.InspectService.HotNamed": "operator tools work without it",
        "mailraft.internal.v1.InspectService.Measure": "operator tools work without it",
        "mailraft.internal.v1.ReadLogRequest.bytes_max": "an older node sends all entries",
        "mailraft.internal.v1.ReadLogRequest.archived_index": "an older node uses after_index",
        "mailraft.internal.v1.ReadLogRequest.keep_position": "an older node expires no entries",
        "mailraft.internal.v1.ReadLogRequest.follows_splits": "an older node has no split shard",
        "mailraft.internal.v1.ReadShardRequest.follows_splits": "an older node has no split shard",
        "mailraft.internal.v1.InspectService.Ping": "operator tools work without it",
        "mailraft.internal.v1.SearchIndexService.ListSearchIndexes": (
            "operator tools report an older node as having no index"
        ),
        "mailraft.internal.v1.SearchIndexService.ReadIndexChunks": (
            "a follower parses the messages itself"
        ),
        "mailraft.internal.v1.SearchIndexService.RebuildSearchIndexes": (
            "operator tools report an older node as having no index"
        ),
        "mailraft.internal.v1.ColdStorageService.GetColdStatus": "operator tools work without it",
        "mailraft.internal.v1.ColdStorageService.CheckColdAccess": "operator tools work without it",
        "mailraft.internal.v1.ReportResponse.cold_problem": "it only raises an alarm",
        "mailraft.internal.v1.ReportResponse.cold_stalled_shards": "it only raises an alarm",
        "mailraft.internal.v1.ReportResponse.cold_stall_cause": "it only raises an alarm",
        "mailraft.internal.v1.ReportResponse.cold_shared_shards": "it only raises an alarm",
        "mailraft.internal.v1.ColdShardStatus.detaching": "older nodes cannot be detached",
        "mailraft.internal.v1.PackService.DetachPacks": "its handler checks the feature level",
        "mailraft.internal.v1.PackService.ClaimPacks": "its handler checks the feature level",
        "mailraft.internal.v1.ColdStorageService.ReadProbe": "an older node counts as not ready",
        "mailraft.internal.v1.NamePointerService.DescribeNames": "the names count as being in use",
        "mailraft.internal.v1.RecoveryService.Survey": "operator tools work without it",
        "mailraft.internal.v1.RecoveryService.Force": "operator tools work without it",
        "mailraft.internal.v1.RecoveryService.DropCopies": "operator tools work without it",
        "mailraft.internal.v1.RecoveryService.ListCopiedMail": "the copy counts as unchecked",
        "mailraft.internal.v1.ListCopiedMailRequest.with_settings": "the copy counts as unchecked",
        "mailraft.internal.v1.BackupService.ReadDivergencePoints": "older nodes record none",
        "mailraft.internal.v1.CreateRestoredRequest.next_message": "its handler checks the level",
        "mailraft.internal.v1.CreateRestoredRequest.next_mailbox": "its handler checks the level",
        "mailraft.internal.v1.BackupService.ReadHistory": "a restore then relies on its source",
        "mailraft.internal.v1.AppendEntries.replicated_index": "only witnesses use it",
        "mailraft.internal.v1.AppendEntries.base_configuration": "only witnesses use it",
        "mailraft.internal.v1.AppendReply.replicated_index": "only witnesses use it",
        "mailraft.internal.v1.RecoveryService.ReadWitnessLog": "only witnesses are called",
        "mailraft.internal.v1.ForceRequest.witness": "a cluster with a witness has no older nodes",
        "mailraft.internal.v1.SurveyedReplica.base_index": "only witnesses report it",
        "mailraft.internal.v1.ReportResponse.disk_reserve_bytes": "the default reserve is assumed",
        "mailraft.internal.v1.ReportResponse.disk_live_bytes": "all files count as live",
        "mailraft.internal.v1.ReportResponse.disk_device": "a host is assumed to have one disk",
        "mailraft.internal.v1.ReportResponse.disk_reclaiming": "an older controller ignores it",
        "mailraft.internal.v1.ReplicaReport.cold_bytes": "it only improves an estimate",
        "mailraft.internal.v1.ReplicaReport.copy": "the controller also watches the free space",
        "mailraft.internal.v1.SnapshotOffer.size_bytes": "the receiver also checks each pack",
        "mailraft.internal.v1.SnapshotEnd.omitted_indexes": "the sender also searches the receiver",
        "mailraft.internal.v1.SnapshotEnd.omitted_ordinals": "older nodes ignore these lists",
        "mailraft.internal.v1.SnapshotEnd.rejected_sha256": "older nodes ignore these lists",
        "mailraft.internal.v1.InstallSnapshotResponse.lacks_space": "older nodes retry sooner",
        "mailraft.internal.v1.ReplicaProgress.is_copying": "a learner is promoted sooner",
        "mailraft.internal.v1.ReplicaReport.sizes": "an older controller ignores it",
        "mailraft.internal.v1.ReplicaReport.writes": "an older controller ignores it",
        "mailraft.internal.v1.ReplicaReport.writes_per_s": "an older controller ignores it",
        "mailraft.internal.v1.ReplicaReport.retained_entries": "only witnesses report it",
        "mailraft.v1.Address.without_host": (
            "it is part of Derived, which nodes store and return as opaque bytes"
        ),
        "mailraft.internal.v1.ForceRequest.copy": (
            "it names a copy that the same node listed, and older nodes list no copies"
        ),
    }
)


def get_allowed_level() -> int:
    """Return the highest level to which this process agrees to raise a cluster."""
    return LEVEL if os.environ.get(OPEN_LEVEL_VARIABLE) == "1" else CLOSED_LEVEL


def get_default_level() -> int:
    """Return the level of a new cluster, which is also the level that completes an upgrade."""
    return skip_empty_level(get_allowed_level())


def skip_empty_level(level: int) -> int:
    """Return the lowest level with the same features as `level`, which permits more downgrades."""
    return level - 1 if level == EMPTY_LEVEL else level


def get_required_level(command: Message, names: Iterable[str] = ()) -> int:
    """Return the lowest feature level at which every replica supports a command.

    `names` lists the full names of fields that the command refers to by name, as an update mask
    does.
    """
    return max(_compute_message_level(command, FIRST), _get_level_of_names(names))


def check(command: object, enabled: int, names: Iterable[str] = ()) -> None:
    """Raise FeatureNotEnabledError if a command needs a higher feature level than `enabled`."""
    if enabled >= LEVEL or not isinstance(command, Message):
        return
    needed = max(_compute_message_level(command, enabled), _get_level_of_names(names))
    require(needed, enabled)


def require(needed: int, enabled: int) -> None:
    """Raise FeatureNotEnabledError if the level `needed` is higher than `enabled`."""
    if needed > enabled:
        raise errors.FeatureNotEnabledError(
            f"this operation needs feature level {needed}, but the cluster is at level {enabled}: "
            f"upgrade every node to {get_first_release(needed)} or newer, then run "
            "`mailraft upgrade finalize`"
        )


def parse_peer_level(metadata: Iterable[tuple[str, str | bytes]] | None) -> int:
    """Return the feature level from the metadata of a response to Hello, or 1 if it has none."""
    level = dict(metadata or ()).get(_METADATA_KEY, "")
    return int(level) if isinstance(level, str) and level.isdecimal() else FIRST


def get_first_release(level: int) -> str:
    """Return the first release that supports a feature level, for use in messages to users."""
    return VERSIONS.get(level, f"the version with feature level {level}")


def _get_level_of_names(names: Iterable[str]) -> int:
    return max((GATED.get(name, FIRST) for name in names), default=FIRST)


def _compute_message_level(message: Message, floor: int) -> int:
    """Return the level that a message needs, or `floor` if that is higher."""
    if not _may_contain_gated(message.DESCRIPTOR, floor):
        return floor
    level = floor
    for field, value in message.ListFields():
        level = max(level, GATED.get(field.full_name, FIRST))
        values = value if field.is_repeated else (value,)
        if field.message_type is not None:
            level = max(level, *(_compute_message_level(each, floor) for each in values), FIRST)
        elif field.enum_type is not None:
            level = max(level, *(_get_enum_level(field.enum_type, each) for each in values), FIRST)
    return level


def _get_enum_level(kind: EnumDescriptor, number: int) -> int:
    value = kind.values_by_number.get(number)
    return FIRST if value is None else GATED.get(f"{kind.full_name}.{value.name}", FIRST)


@functools.cache
def _may_contain_gated(kind: Descriptor, floor: int) -> bool:
    """Return whether a type can contain a field above level `floor`. Others need no scan."""
    return any(
        GATED.get(field.full_name, FIRST) > floor
        or (field.enum_type is not None and _has_gated_values(field.enum_type, floor))
        for each in reachable(kind)
        for field in each.fields
    )


def _has_gated_values(kind: EnumDescriptor, floor: int) -> bool:
    return any(_get_enum_level(kind, value.number) > floor for value in kind.values)


def reachable(kind: Descriptor) -> list[Descriptor]:
    """Return a message type and all message types that it can contain, each once."""
    types, pending = {kind.full_name: kind}, [kind]
    while pending:
        for field in pending.pop().fields:
            assert isinstance(field, FieldDescriptor)
            inner = field.message_type
            if inner is not None and inner.full_name not in types:
                types[inner.full_name] = inner
                pending.append(inner)
    return list(types.values())


# These names were released, so they remain as aliases.
level_of = get_required_level
told_in = parse_peer_level
version_of = get_first_release
SEARCH_PLACES = SEARCH_CURSORS
