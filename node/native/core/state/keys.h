// The storage keys of engine/keys.py that the native core uses.
#pragma once

#include <array>

#include "records.h"

// A storage key, built on the stack because each delivery needs about twenty. Numbers are encoded
// big-endian, with the width of their type.
class Key {
 public:
  template <class... Parts>
  explicit Key(Bytes first, Parts... parts) {
    (append(first), ..., append(parts));
  }

  operator Bytes() const { return {bytes_.data(), size_}; }

 private:
  void append(Bytes part) {
    require(part.size() <= bytes_.size() - size_);
    size_ += part.copy(bytes_.data() + size_, part.size());
  }

  template <class Number, class = std::enable_if_t<std::is_integral_v<Number>>>
  void append(Number number) {
    char digits[sizeof(Number)];
    for (size_t at = sizeof(Number); at--; number = uint64_t(number) >> 8)
      digits[at] = char(number);
    append({digits, sizeof(Number)});
  }

  std::array<char, 520> bytes_;  // Fits the longest account id with the longest keyword.
  size_t size_ = 0;
};

namespace keys {

template <class... Parts>
Key join(Bytes prefix, uint8_t family, Parts... parts) {
  return Key(prefix, family, parts...);
}

// Returns the value of an index row, which is the encoded message number.
inline Key target(uint64_t message) { return Key("", message); }

inline uint64_t decode_number(Bytes big_endian) {
  require(big_endian.size() <= 8);
  uint64_t number = 0;
  for (uint8_t byte : big_endian) number = number << 8 | byte;
  return number;
}

inline Key account_record(Bytes prefix) { return join(prefix, 1); }
inline Key mailbox_record(Bytes prefix, uint32_t mailbox) { return join(prefix, 2, mailbox); }
inline Key mailbox_role(Bytes prefix, uint32_t role) { return join(prefix, 4, role); }
inline Key message_record(Bytes prefix, uint64_t message) { return join(prefix, 5, message); }
inline Key change(Bytes prefix, uint64_t modseq) { return join(prefix, 7, modseq); }

inline Key uid(Bytes prefix, uint32_t mailbox, uint32_t uid) {
  return join(prefix, 6, mailbox, uid);
}

inline Key blob_access(Bytes prefix, BodyPosition body) {
  return join(prefix, 8, body.index, body.ordinal);
}

inline Key received(Bytes prefix, uint32_t mailbox, int64_t time_ms, uint32_t uid) {
  return join(prefix, 9, mailbox, uint64_t(time_ms) ^ uint64_t(1) << 63, uid);
}

inline Key thread_key(Bytes prefix, Bytes little_endian) {
  return join(prefix, 10, string(little_endian.rbegin(), little_endian.rend()));
}

inline Key touched(Bytes prefix, uint32_t mailbox, uint64_t modseq, uint32_t uid) {
  return join(prefix, 11, mailbox, modseq, uid);
}

inline Key vanished(Bytes prefix, uint32_t mailbox, uint64_t modseq, uint32_t uid) {
  return join(prefix, 12, mailbox, modseq, uid);
}

inline Key thread_member(Bytes prefix, uint64_t thread, uint64_t message) {
  return join(prefix, 13, thread, message);
}

inline Key thread_record(Bytes prefix, uint64_t thread) { return join(prefix, 29, thread); }

inline Key keyword(Bytes prefix, uint32_t mailbox, Bytes name) {
  return join(prefix, 14, mailbox, name);
}

inline Key document_summary(Bytes prefix) { return join(prefix, 21); }
inline Key document(Bytes prefix, Bytes name) { return join(prefix, 22, name); }
inline Key document_content(Bytes prefix, Bytes name) { return join(prefix, 24, name); }

inline Key document_expiry(Bytes prefix, int64_t expire_ms, Bytes name) {
  return join(prefix, 23, expire_ms, name);
}

inline Key rename_history(Bytes prefix) { return document_content(prefix, "$submissions/renames"); }

constexpr Bytes SHARD = "\xff\xff";

inline Key blob(BodyPosition body) { return join(SHARD, 2, body.index, body.ordinal); }
inline Key shard_clock() { return join(SHARD, 4); }
inline Key feed_record(uint64_t sequence) { return join(SHARD, 0x17, sequence); }
inline Key request_count(uint32_t bucket) { return join(SHARD, 5, bucket); }

inline Key request(uint32_t bucket, Bytes request_id, Bytes account_id) {
  return join(SHARD, 3, bucket, request_id, account_id);
}

inline Key due_document(Bytes collection, int64_t due_ms, Bytes prefix, Bytes name) {
  return join(SHARD, 0x0b, uint8_t(collection.size()), collection, due_ms, prefix, name);
}

inline Key document_purge_task(int64_t due_ms, Bytes prefix) {
  constexpr uint8_t PURGE_DOCUMENTS = 7;
  return join(SHARD, 6, due_ms, PURGE_DOCUMENTS, prefix, uint32_t(0));
}

inline Bytes parse_account(Bytes prefix) { return prefix.substr(3); }

// Returns the key family of an account's row, or 0 for a shard-wide row.
inline char32_t family_of(Bytes key) {
  Cursor from{key};
  return from.starts_with(SHARD) ? 0 : from.peek(3 + from.peek(2));
}

inline bool is_account_record(Bytes key) { return family_of(key) == 1; }
inline bool is_read_often(Bytes key) { return is_in(family_of(key), "\1\2\4"); }

}  // namespace keys
