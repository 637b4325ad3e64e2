// The commands of command.proto that the native core runs, and their replies.
#pragma once

#include "records.h"

struct AccountState {
  uint32_t restore_epoch;
  uint64_t creation_index, modseq;
  FIELDS((1, restore_epoch)(2, creation_index)(3, modseq))
};

struct Incarnation {
  uint32_t restore_epoch;
  uint64_t creation_index;
  FIELDS((1, restore_epoch)(2, creation_index))
};

struct NewBody {
  uint32_t ordinal;
  uint64_t size_bytes, stored_bytes;
  Bytes sha256;
  FIELDS((1, ordinal)(2, size_bytes)(3, stored_bytes)(4, sha256))
};

struct Target {
  optional<uint32_t> mailbox, role;
  FIELDS((1, mailbox)(2, role))
};

struct DeliverRecipient {
  Bytes account_id;
  vector<Target> targets;
  vector<Bytes> keywords;
  Bytes fingerprint;
  optional<Incarnation> incarnation;
  FIELDS((1, account_id)(2, targets)(3, keywords)(4, fingerprint)(5, incarnation))
};

struct Deliver {
  NewBody body;
  int64_t internal_time_ms;
  Bytes derived;
  vector<DeliverRecipient> recipients;
  Bytes thread_keys;
  FIELDS((1, body)(2, internal_time_ms)(3, derived)(4, recipients)(5, thread_keys))
};

struct AppendItem {
  NewBody body;
  vector<Target> targets;
  vector<Bytes> keywords;
  int64_t internal_time_ms;
  Bytes derived, thread_keys;
  bool deleted;
  uint32_t uid;
  FIELDS((1, body)(3, targets)(4, keywords)(5, internal_time_ms)(6, derived)(7, thread_keys)
         (8, deleted)(9, uid))
};

enum DocumentOperation : uint32_t {
  PUT_DOCUMENT = 1,
  UPDATE_DOCUMENT = 2,
  DELETE_DOCUMENT = 3,
  CHECK_DOCUMENT = 4
};

struct DocumentChange {
  Bytes name;
  uint32_t operation;
  Bytes content;
  optional<int64_t> expire_ms, due_ms;
  optional<AccountState> if_object;
  bool if_absent;
  Bytes submission_changes;
  bool with_rename_history;
  FIELDS((1, name)(2, operation)(3, content)(4, expire_ms)(5, due_ms)(6, if_object)(7, if_absent)
         (8, submission_changes)(9, with_rename_history))
};

struct WriteDocuments {
  Bytes account_id;
  vector<DocumentChange> document_changes;
  FIELDS((1, account_id)(2, document_changes))
};

struct Append {
  Bytes account_id;
  vector<AppendItem> items;
  vector<DocumentChange> document_changes;
  uint32_t cause;
  bool is_submission;  // This matters only for a grantee, whose commands are left to Python.
  FIELDS((1, account_id)(2, items)(4, document_changes)(7, cause)(9, is_submission))
};

struct UidSelection {
  uint32_t mailbox, uid_validity;
  Packed<uint32_t> ranges;
  FIELDS((1, mailbox)(2, uid_validity)(3, ranges))
};

struct Selection {
  Packed<uint64_t> messages;
  optional<UidSelection> uids;
  FIELDS((1, messages)(2, uids))
};

struct ModifyKeywords {
  Bytes account_id;
  Selection messages;
  vector<Bytes> add, remove;
  bool replace;
  vector<Bytes> keywords;
  optional<uint64_t> unchanged_since;
  optional<bool> deleted;
  FIELDS((1, account_id)(2, messages)(3, add)(4, remove)(5, replace)(6, keywords)
         (7, unchanged_since)(8, deleted))
};

struct MoveMessages {
  Bytes account_id;
  Selection messages;
  uint32_t source;
  Target target;
  FIELDS((1, account_id)(2, messages)(3, source)(4, target))
};

struct Command {
  uint32_t body_base;
  int64_t time_ms;
  Bytes request_id, fingerprint;
  optional<Deliver> deliver;
  optional<Append> append;
  uint32_t body_count;
  optional<ModifyKeywords> modify_keywords;
  optional<MoveMessages> move_messages;
  uint64_t undelete_window_ms;
  optional<Incarnation> incarnation;
  optional<WriteDocuments> write_documents;
  bool merge_threads, record_marks;
  uint32_t collections_level;  // This matters only for a limit that is left to Python.
  FIELDS((1, body_base)(2, time_ms)(3, request_id)(4, fingerprint)(8, deliver)(9, append)
         (11, body_count)(12, modify_keywords)(14, move_messages)(26, undelete_window_ms)
         (31, incarnation)(32, write_documents)(59, merge_threads)(60, record_marks)
         (71, collections_level))
};

struct CommandBatch {
  uint32_t format;
  vector<Bytes> commands;
  FIELDS((1, format)(2, commands))
};

struct StoredMembership {
  uint32_t mailbox, uid_validity, uid;
  bool deleted;
  int64_t saved_ms;
  uint64_t modseq;
  FIELDS((1, mailbox)(2, uid_validity)(3, uid)(4, deleted)(5, saved_ms)(6, modseq))
};

struct StoredMessage {
  uint64_t message, thread;
  BodyPosition body;
  vector<StoredMembership> memberships;
  uint64_t modseq, size_bytes;
  Bytes sha256;
  FIELDS((1, message)(2, thread)(3, body)(4, memberships)(5, modseq)(6, size_bytes)
         (7, sha256))
};

struct RecipientReply {
  optional<Bytes> refusal;
  StoredMessage message;
  AccountState state;
  FIELDS((1, refusal)(2, message)(3, state))
};

struct DeliverReply {
  vector<RecipientReply> recipients;
  FIELDS((1, recipients))
};

struct AppendOutcome {
  vector<StoredMessage> messages;
  FIELDS((1, messages))
};

struct ChangedMessage {
  uint64_t message, modseq;
  uint32_t uid;
  vector<Bytes> keywords;
  bool deleted;
  FIELDS((1, message)(2, modseq)(3, uid)(4, keywords)(5, deleted))
};

struct ModifiedMessage {
  uint64_t message;
  uint32_t uid;
  FIELDS((1, message)(2, uid))
};

struct ChangeOutcome {
  vector<ChangedMessage> changed;
  vector<ModifiedMessage> modified;
  Packed<uint64_t> not_found;
  uint32_t resume_uid;
  FIELDS((1, changed)(2, modified)(3, not_found)(4, resume_uid))
};

struct MappedMessage {
  uint64_t message;
  uint32_t source_uid, mailbox, uid_validity, uid;
  FIELDS((1, message)(2, source_uid)(3, mailbox)(4, uid_validity)(5, uid))
};

struct MapOutcome {
  vector<MappedMessage> mapped;
  Packed<uint64_t> not_found;
  uint32_t resume_uid;
  FIELDS((1, mapped)(2, not_found)(3, resume_uid))
};

struct DocumentsOutcome {
  template <class Visitor>
  void fields(Visitor&) {}
};

struct Reply {
  uint32_t format;
  optional<DeliverReply> deliver;
  optional<AppendOutcome> append;
  optional<AccountState> state;
  optional<ChangeOutcome> changed;
  optional<MapOutcome> mapped;
  optional<DocumentsOutcome> documents;
  FIELDS((1, format)(5, deliver)(6, append)(8, state)(9, changed)(10, mapped)(17, documents))
};
