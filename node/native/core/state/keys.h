// The keys of engine/keys.py that the core uses.
#pragma once

#include "records.h"

namespace keys {

inline void append(string& key, Bytes part) { key += part; }

template <class Number, class = std::enable_if_t<std::is_integral_v<Number>>>
void append(string& key, Number number) {
  for (int shift = 8 * sizeof(Number) - 8; shift >= 0; shift -= 8) key += char(number >> shift);
}

// Numbers are big-endian, and as wide as their types.
template <class... Parts>
string join(Bytes prefix, uint8_t family, Parts... parts) {
  string key;
  key.reserve(prefix.size() + 32);
  key += prefix;
  key += char(family);
  (append(key, parts), ...);
  return key;
}

// The value of an index row.
inline string target(uint64_t message) {
  string value;
  append(value, message);
  return value;
}

inline uint64_t number_of(Bytes big_endian) {
  require(big_endian.size() <= 8);
  uint64_t number = 0;
  for (uint8_t byte : big_endian) number = number << 8 | byte;
  return number;
}

inline string account_record(Bytes prefix) { return join(prefix, 1); }
inline string mailbox_record(Bytes prefix, uint32_t mailbox) { return join(prefix, 2, mailbox); }
inline string mailbox_role(Bytes prefix, uint32_t role) { return join(prefix, 4, role); }
inline string message_record(Bytes prefix, uint64_t message) { return join(prefix, 5, message); }
inline string change(Bytes prefix, uint64_t modseq) { return join(prefix, 7, modseq); }

inline string uid(Bytes prefix, uint32_t mailbox, uint32_t uid) {
  return join(prefix, 6, mailbox, uid);
}

inline string blob_access(Bytes prefix, BodyPosition body) {
  return join(prefix, 8, body.index, body.ordinal);
}

inline string received(Bytes prefix, uint32_t mailbox, int64_t time_ms, uint32_t uid) {
  return join(prefix, 9, mailbox, uint64_t(time_ms) ^ uint64_t(1) << 63, uid);
}

inline string thread_key(Bytes prefix, Bytes little_endian) {
  return join(prefix, 10, string(little_endian.rbegin(), little_endian.rend()));
}

inline string touched(Bytes prefix, uint32_t mailbox, uint64_t modseq, uint32_t uid) {
  return join(prefix, 11, mailbox, modseq, uid);
}

inline string vanished(Bytes prefix, uint32_t mailbox, uint64_t modseq, uint32_t uid) {
  return join(prefix, 12, mailbox, modseq, uid);
}

inline string thread_member(Bytes prefix, uint64_t thread, uint64_t message) {
  return join(prefix, 13, thread, message);
}

inline string keyword(Bytes prefix, uint32_t mailbox, Bytes name) {
  return join(prefix, 14, mailbox, name);
}

constexpr Bytes SHARD = "\xff\xff";

inline string blob(BodyPosition body) { return join(SHARD, 2, body.index, body.ordinal); }
inline string shard_clock() { return join(SHARD, 4); }
inline string request_count(uint32_t bucket) { return join(SHARD, 5, bucket); }

inline string request(uint32_t bucket, Bytes request_id, Bytes account_id) {
  return join(SHARD, 3, bucket, request_id, account_id);
}

// 0 for a row of the shard.
inline char32_t family_of(Bytes key) {
  Cursor from{key};
  return from.sees(SHARD) ? 0 : from.peek(3 + from.peek(2));
}

inline bool is_account_record(Bytes key) { return family_of(key) == 1; }
inline bool is_read_often(Bytes key) { return is_in(family_of(key), "\1\2\4"); }

}  // namespace keys
