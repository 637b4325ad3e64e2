// The stored records of record.proto and feed.proto that the native core reads or writes.
#pragma once

#include "../protobuf.h"

enum ObjectKind : uint32_t { MAILBOX = 2, MESSAGE = 3, DOCUMENT = 4 };
enum ChangeKind : uint32_t { CREATED = 1, UPDATED = 2, DESTROYED = 3 };
enum ChangeCause : uint32_t { DELIVERED = 1, APPENDED = 2, MOVED = 9, FLAGS_CHANGED = 11 };

struct AccountRecord {
  uint32_t format, restore_epoch;
  uint64_t creation_index;
  int64_t created_ms;
  uint64_t modseq, quota_bytes, quota_messages, used_bytes, used_messages;
  uint32_t next_mailbox;
  uint64_t next_message;
  uint32_t last_uid_validity, mailbox_count;
  vector<Bytes> attributes;
  uint64_t object_modseq, undelete_window_ms, trimmed_modseq;
  int64_t trim_due_ms;
  uint32_t doomed_mailboxes;
  uint64_t kept_bytes, kept_messages, highest_merged_thread;
  FIELDS((1, format)(2, restore_epoch)(3, creation_index)(4, created_ms)(5, modseq)
         (6, quota_bytes)(7, quota_messages)(8, used_bytes)(9, used_messages)(10, next_mailbox)
         (11, next_message)(12, last_uid_validity)(13, mailbox_count)(14, attributes)
         (15, object_modseq)(16, undelete_window_ms)(17, trimmed_modseq)(18, trim_due_ms)
         (19, doomed_mailboxes)(20, kept_bytes)(21, kept_messages)(24, highest_merged_thread))
};

struct MailboxRecord {
  uint32_t format, mailbox, parent;
  Bytes name;
  uint32_t role;
  bool subscribed;
  uint32_t sort_order, uid_validity, uid_next;
  uint64_t highest_modseq, created_modseq, object_modseq, total_messages, unseen_messages,
      deleted_messages, size_bytes;
  vector<Bytes> attributes;
  optional<Bytes> retention;
  int64_t retention_due_ms;
  FIELDS((1, format)(2, mailbox)(3, parent)(4, name)(5, role)(6, subscribed)(7, sort_order)
         (8, uid_validity)(9, uid_next)(10, highest_modseq)(11, created_modseq)
         (12, object_modseq)(13, total_messages)(14, unseen_messages)(15, deleted_messages)
         (16, size_bytes)(17, attributes)(18, retention)(19, retention_due_ms))
};

struct BodyPosition {
  uint64_t index;
  uint32_t ordinal;
  FIELDS((1, index)(2, ordinal))
};

struct MembershipRecord {
  uint32_t mailbox, uid;
  bool deleted;
  int64_t saved_ms;
  uint64_t modseq;
  FIELDS((1, mailbox)(2, uid)(3, deleted)(4, saved_ms)(5, modseq))
};

// `thread_keys` holds the packed thread keys, each as eight little-endian bytes.
struct MessageRecord {
  uint32_t format;
  uint64_t message;
  BodyPosition body;
  uint64_t size_bytes, stored_bytes;
  Bytes sha256;
  uint64_t thread;
  vector<Bytes> keywords;
  int64_t internal_time_ms;
  uint64_t created_modseq, modseq;
  vector<MembershipRecord> memberships;
  Bytes derived, thread_keys;
  uint64_t original_thread;
  FIELDS((1, format)(2, message)(3, body)(4, size_bytes)(5, stored_bytes)(6, sha256)
         (7, thread)(8, keywords)(9, internal_time_ms)(10, created_modseq)(11, modseq)
         (12, memberships)(13, derived)(15, thread_keys)(17, original_thread))
};

struct BlobRecord {
  uint32_t format;
  uint64_t references, size_bytes, stored_bytes;
  Bytes sha256;
  FIELDS((1, format)(2, references)(3, size_bytes)(4, stored_bytes)(5, sha256))
};

struct ThreadKeyRecord {
  uint32_t format;
  uint64_t thread, references;
  FIELDS((1, format)(2, thread)(3, references))
};

struct ThreadRecord {
  uint32_t format;
  uint64_t merged_into, next_thread, weight, references;
  FIELDS((1, format)(2, merged_into)(3, next_thread)(4, weight)(5, references))
};

// The common layout of BlobAccessRecord, KeywordRecord and RequestBucketRecord.
struct CountRecord {
  uint32_t format;
  uint64_t count;
  FIELDS((1, format)(2, count))
};

struct DocumentRecord {
  uint32_t format;
  uint64_t modseq, size_bytes;
  int64_t modified_ms, expire_ms, due_ms;
  FIELDS((1, format)(2, modseq)(3, size_bytes)(4, modified_ms)(5, expire_ms)(6, due_ms))
};

struct CollectionTotals {
  Bytes name;
  uint64_t documents, size_bytes, modseq;
  FIELDS((1, name)(2, documents)(3, size_bytes)(4, modseq))
};

struct DocumentSummaryRecord {
  uint32_t format;
  vector<CollectionTotals> collections;
  uint64_t modseq;
  int64_t purge_due_ms;
  FIELDS((1, format)(2, collections)(3, modseq)(4, purge_due_ms))
};

struct ObjectChange {
  uint32_t object, change;
  uint64_t number, thread;
  bool was_marked, is_marked;
  uint64_t marked_thread;
  Bytes name;
  FIELDS((1, object)(2, change)(3, number)(4, thread)(5, name)(11, was_marked)(12, is_marked)
         (13, marked_thread))
};

struct ChangeRecord {
  uint32_t format;
  vector<ObjectChange> changes;
  int64_t time_ms;
  FIELDS((1, format)(2, changes)(3, time_ms))
};

struct FeedMailboxRecord {
  uint32_t mailbox, role;
  FIELDS((1, mailbox)(2, role))
};

struct FeedObject {
  uint32_t object, change;
  uint64_t number, thread;
  vector<FeedMailboxRecord> mailboxes, removed_from;
  FIELDS((1, object)(2, change)(3, number)(4, thread)(5, mailboxes)(6, removed_from))
};

struct FeedRecord {
  uint32_t format;
  Bytes account_id;
  uint32_t restore_epoch;
  uint64_t creation_index, modseq;
  int64_t time_ms;
  uint32_t cause;
  vector<FeedObject> objects;
  Bytes submission_changes, rename_history;
  FIELDS((1, format)(2, account_id)(3, restore_epoch)(4, creation_index)(5, modseq)(6, time_ms)
         (7, cause)(8, objects)(9, submission_changes)(10, rename_history))
};

struct ClockRecord {
  uint32_t format;
  int64_t clock_ms;
  uint32_t oldest_bucket;
  uint64_t request_count, next_feed_sequence;
  FIELDS((1, format)(2, clock_ms)(3, oldest_bucket)(4, request_count)(6, next_feed_sequence))
};

struct RequestRecord {
  uint32_t format;
  Bytes fingerprint, reply, recipient_reply;
  FIELDS((1, format)(2, fingerprint)(3, reply)(4, recipient_reply))
};
