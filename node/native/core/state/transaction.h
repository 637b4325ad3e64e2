// The rows that commands read and write (mailstore/transaction.py).
//
// The core reads no store. A row that it was not given is noted as wanted and taken for absent,
// and the run goes on as a dry run, to find all that it needs at once. Only a run that wanted
// nothing has a result.
#pragma once

#include <memory_resource>
#include <unordered_map>

#include "../interface.h"
#include "keys.h"
#include "rules.h"

class Transaction {
 public:
  explicit Transaction(const NativeRows& given) : continues_entry_(given.first) {
    rows_.reserve(4 * given.keys.size());
    for (size_t at = 0; at < given.keys.size(); at++)
      rows_[given.keys[at]].value = given.values.at(at);
    for (size_t at = 0; at < given.account_ids.size(); at++)
      prefixes_[given.account_ids[at]] = given.prefixes.at(at);
  }

  bool is_dry() const { return is_dry_; }

  // As require(), of what depends on rows: a dry run cannot know.
  void expect(bool usual) const { require(usual || is_dry_); }

  // A counter that would leave its range is damaged, and Python stops the replica.
  template <class Step>
  void add(uint64_t& counter, Step step) const {
    expect(!__builtin_add_overflow(counter, step, &counter));
  }

  // The core cannot hash. Until it is given, a dry run goes on as if the account were in slot 0.
  Bytes prefix_of(Bytes account_id) {
    require(account_id.size() <= ACCOUNT_ID_MAX_BYTES);
    auto [found, is_new] = prefixes_.try_emplace(account_id);
    if (is_new) {
      want(result_.wanted_account_ids, account_id);
      found->second = keep(Key("", uint16_t(0), uint8_t(account_id.size()), account_id));
    }
    require(!found->second.empty());
    return found->second;
  }

  // Empty if there is none: no row that is read has an empty value.
  Bytes get(Bytes key) {
    auto found = rows_.find(key);
    if (found != rows_.end()) return found->second.value;
    Bytes kept = keep(key);
    rows_[kept].wanted = true;
    want(keys::is_read_often(kept) ? result_.wanted_hot_keys : result_.wanted_keys, kept);
    return {};
  }

  bool is_wanted(Bytes key) const { return rows_.at(key).wanted; }

  // Of a row that no earlier entry can have written.
  Bytes get_new(Bytes key) {
    return continues_entry_ || rows_.count(key) ? get(key) : Bytes();
  }

  template <class Record>
  Record existing(Bytes key) {
    Bytes value = get(key);
    expect(!value.empty());
    return parsed<Record>(value);
  }

  void put_bytes(Bytes key, Bytes value) {
    if (!is_dry_) rows_[keep(key)] = {keep(value), PUT, false};
  }

  template <class Record>
  void put(Bytes key, Record&& record) {
    if (is_dry_) return;
    writer_.out.clear();
    record.fields(writer_);
    put_bytes(key, writer_.out);
  }

  void remove(Bytes key) {
    if (!is_dry_) rows_[keep(key)] = {{}, DELETE, false};
  }

  // What is wanted, or else what was written. It points into this transaction.
  NativeApplied& result() {
    if (is_dry_) return result_;
    vector<std::pair<Bytes, const Row*>> written;
    for (const auto& [key, row] : rows_)
      if (row.effect) written.emplace_back(key, &row);
    std::sort(written.begin(), written.end(), [](auto& a, auto& b) { return a.first < b.first; });
    result_.digest_input.reserve(kept_bytes_ + 9 * written.size());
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
  enum Effect { NONE, PUT, DELETE };  // numbered as in engine/files/checksum.py
  struct Row {
    Bytes value;
    Effect effect;
    bool wanted;
  };

  Bytes keep(Bytes bytes) {
    auto* kept = static_cast<char*>(memory_.allocate(bytes.size(), 1));
    kept_bytes_ += bytes.size();
    return {kept, bytes.copy(kept, bytes.size())};
  }

  void want(vector<Bytes>& wanted, Bytes what) {
    wanted.push_back(what);
    is_dry_ = true;
  }

  void digest(Bytes part) {
    size_t size = part.size();
    result_.digest_input += {char(size), char(size >> 8), char(size >> 16), char(size >> 24)};
    result_.digest_input += part;
  }

  // What keys, values and parsed records point into.
  std::pmr::monotonic_buffer_resource memory_{16 * 1024};
  size_t kept_bytes_ = 0;
  Writer writer_;
  std::pmr::unordered_map<Bytes, Row> rows_{&memory_};
  std::pmr::unordered_map<Bytes, Bytes> prefixes_{&memory_};
  NativeApplied result_{};
  bool continues_entry_, is_dry_ = false;
};
