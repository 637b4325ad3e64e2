// The input and output messages of the native core, from native.proto and the v1 API.
#pragma once

#include "protobuf.h"

struct NativeRows {
  uint64_t index;
  uint32_t first;
  vector<Bytes> account_ids, prefixes, keys, values;
  FIELDS((1, index)(2, first)(3, account_ids)(4, prefixes)(5, keys)(6, values))
};

struct NativeApplied {
  vector<Bytes> wanted_account_ids, wanted_hot_keys, wanted_keys;
  vector<string> replies;
  bool whole;
  vector<Bytes> keys, values, deleted_keys, account_keys;
  string digest_input;
  FIELDS((1, wanted_account_ids)(2, wanted_hot_keys)(3, wanted_keys)(4, replies)(5, whole)
         (6, keys)(7, values)(8, deleted_keys)(9, account_keys)(10, digest_input))
};

struct Zstd {
  Bytes data;
  uint64_t size_bytes;
  Bytes sha256;
  uint32_t dictionary;
  FIELDS((1, data)(2, size_bytes)(3, sha256)(4, dictionary))
};

struct Content {
  optional<Bytes> raw;
  optional<Zstd> zstd;
  FIELDS((1, raw)(2, zstd))
};

struct Recipient {
  Bytes account_id;
  Bytes incarnation;  // native_commands.py validates it and adds it to the command.
  FIELDS((1, account_id)(5, incarnation))
};

struct Delivery {
  Bytes request_id;
  Content content;
  int64_t internal_time_ms;
  vector<Recipient> recipients;
  Bytes traceparent;
  FIELDS((1, request_id)(2, content)(4, internal_time_ms)(5, recipients)(6, traceparent))
};

struct DeliverMessagesRequest {
  vector<Bytes> deliveries;
  Bytes write_options;
  FIELDS((1, deliveries)(3, write_options))
};

struct NativeChecked {
  vector<Bytes> data;
  Packed<uint64_t> sizes_bytes;
  vector<Bytes> sha256s;
  Packed<uint32_t> dictionaries;
  Packed<int64_t> internal_times_ms;
  vector<Bytes> account_ids;
  FIELDS((1, data)(2, sizes_bytes)(3, sha256s)(4, dictionaries)(5, internal_times_ms)
         (6, account_ids))
};

struct NativeOpened {
  uint32_t first;
  vector<Bytes> raws;
  Packed<uint64_t> stored_bytes;
  vector<Bytes> sha256s, fingerprints;
  Packed<uint32_t> shards;
  FIELDS((1, first)(2, raws)(3, stored_bytes)(4, sha256s)(5, fingerprints)(6, shards))
};

struct NativeCommands {
  vector<string> commands, derived;
  FIELDS((1, commands)(2, derived))
};

struct NativeResults {
  vector<string> results;
  FIELDS((1, results))
};

struct Membership {
  string mailbox_id;
  uint32_t uid_validity, uid;
  bool deleted;
  int64_t saved_time_ms;
  uint64_t modseq;
  FIELDS((1, mailbox_id)(2, uid_validity)(3, uid)(4, deleted)(5, saved_time_ms)(6, modseq))
};

struct RecipientResult {
  string message_id;
  vector<Membership> memberships;
  string state, blob_id, thread_id;
  FIELDS((4, message_id)(5, memberships)(6, state)(7, blob_id)(8, thread_id))
};

struct Address {
  string name;
  Bytes mailbox, host;
  FIELDS((1, name)(2, mailbox)(3, host))
};

struct Envelope {
  Bytes date;
  optional<int64_t> sent_time_ms;
  string subject;
  vector<Address> from, sender, reply_to, to, cc, bcc;
  vector<Bytes> in_reply_to;
  Bytes message_id;
  FIELDS((1, date)(2, sent_time_ms)(3, subject)(4, from)(5, sender)(6, reply_to)(7, to)
         (8, cc)(9, bcc)(10, in_reply_to)(11, message_id))
};

struct Derived {
  uint32_t parser_version;
  Envelope envelope;
  vector<Bytes> references;
  string preview;
  bool has_attachment;
  FIELDS((1, parser_version)(2, envelope)(3, references)(4, preview)(5, has_attachment))
};

struct NativeDerived {
  Derived derived;
  vector<Bytes> thread_ids;
  string left_fields;
  bool left_body;
  uint64_t body_offset;
  string charset;
  FIELDS((1, derived)(2, thread_ids)(3, left_fields)(4, left_body)(5, body_offset)(6, charset))
};
