// The rows that the commands of a log entry read and write, like mailstore/transaction.py.
//
// The native core does not access storage. If a command needs a row that was not supplied, the key
// is recorded as wanted and the row is treated as absent. Execution then continues as a dry run, to
// discover as many needed rows as possible at once. Only a run that had all its rows produces a
// result.
#pragma once

#include <memory_resource>
#include <unordered_map>

#include "../interface.h"
#include "keys.h"
#include "rules.h"

class Transaction {
 public:
  explicit Transaction(const NativeRows& input) {
    rows_.reserve(4 * input.keys.size());
    for (size_t at = 0; at < input.keys.size(); at++)
      rows_[input.keys[at]].value = input.values.at(at);
    for (size_t at = 0; at < input.account_ids.size(); at++)
      prefixes_[input.account_ids[at]] = input.prefixes.at(at);
  }

  bool is_dry_run() const { return is_dry_run_; }

  // Like require(), but for a condition that depends on stored rows, which a dry run cannot check.
  void expect(bool is_supported) const { require(is_supported || is_dry_run_); }

  // An overflow means that the counter is corrupt. Python then detects it and stops the replica.
  template <class Step>
  void add(uint64_t& counter, Step step) const {
    expect(!__builtin_add_overflow(counter, step, &counter));
  }

  // Returns the key prefix of an account. The native core cannot compute the hash slot, so until
  // the caller supplies the prefix, a dry run continues with slot 0.
  Bytes get_prefix(Bytes account_id) {
    require(account_id.size() <= ACCOUNT_ID_MAX_BYTES);
    auto [entry, is_new] = prefixes_.try_emplace(account_id);
    if (is_new) {
      request_row(result_.wanted_account_ids, account_id);
      entry->second = copy_to_arena(Key("", uint16_t(0), uint8_t(account_id.size()), account_id));
    }
    require(!entry->second.empty());
    return entry->second;
  }

  // Returns the value of a row, or empty bytes if it is absent. No row that is read has an empty
  // value.
  Bytes get(Bytes key) {
    auto entry = rows_.find(key);
    if (entry != rows_.end()) return entry->second.value;
    Bytes copy = copy_to_arena(key);
    rows_[copy].wanted = true;
    request_row(keys::is_read_often(copy) ? result_.wanted_hot_keys : result_.wanted_keys, copy);
    return {};
  }

  bool is_wanted(Bytes key) const { return rows_.at(key).wanted; }

  // Like get(), for a row that no earlier log entry can have written. The caller supplies all rows
  // that earlier commands of this entry have written.
  Bytes get_new(Bytes key) { return rows_.count(key) ? get(key) : Bytes(); }

  template <class Record>
  Record read_existing(Bytes key) {
    Bytes value = get(key);
    expect(!value.empty());
    return parse_message<Record>(value);
  }

  void put_bytes(Bytes key, Bytes value) {
    if (!is_dry_run_) rows_[copy_to_arena(key)] = {copy_to_arena(value), PUT, false};
  }

  template <class Record>
  void put(Bytes key, Record&& record) {
    if (is_dry_run_) return;
    writer_.out.clear();
    record.fields(writer_);
    put_bytes(key, writer_.out);
  }

  void remove(Bytes key) {
    if (!is_dry_run_) rows_[copy_to_arena(key)] = {{}, DELETE, false};
  }

  // Returns the wanted keys after a dry run, and otherwise the written rows. The result points into
  // this transaction.
  NativeApplied& result() {
    if (is_dry_run_) return result_;
    vector<std::pair<Bytes, const Row*>> written;
    for (const auto& [key, row] : rows_)
      if (row.effect) written.emplace_back(key, &row);
    std::sort(written.begin(), written.end(), [](auto& a, auto& b) { return a.first < b.first; });
    result_.digest_input.reserve(arena_bytes_ + 9 * written.size());
    for (auto [key, row] : written) {
      result_.digest_input += char(row->effect);
      digest(key);
      if (row->effect == DELETE) {
        result_.deleted_keys.push_back(key);
        continue;
      }
      digest(row->value);
      result_.keys.push_back(key);
      result_.values.push_back(row->value);
      if (keys::is_account_record(key)) result_.account_keys.push_back(key);
    }
    return result_;
  }

 private:
  enum Effect { NONE, PUT, DELETE };  // The values match engine/files/checksum.py.
  struct Row {
    Bytes value;
    Effect effect;
    bool wanted;
  };

  Bytes copy_to_arena(Bytes bytes) {
    auto* copy = static_cast<char*>(memory_.allocate(bytes.size(), 1));
    arena_bytes_ += bytes.size();
    return {copy, bytes.copy(copy, bytes.size())};
  }

  void request_row(vector<Bytes>& wanted, Bytes key) {
    wanted.push_back(key);
    is_dry_run_ = true;
  }

  void digest(Bytes part) {
    size_t size = part.size();
    result_.digest_input += {char(size), char(size >> 8), char(size >> 16), char(size >> 24)};
    result_.digest_input += part;
  }

  // The arena that keys, values and parsed records point into.
  std::pmr::monotonic_buffer_resource memory_{16 * 1024};
  size_t arena_bytes_ = 0;
  Writer writer_;
  std::pmr::unordered_map<Bytes, Row> rows_{&memory_};
  std::pmr::unordered_map<Bytes, Bytes> prefixes_{&memory_};
  NativeApplied result_{};
  bool is_dry_run_ = false;
};
