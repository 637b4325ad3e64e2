// Checks the deliveries of a request, and makes their commands (services/writing/parts.py).
// One that would be refused is unusual, so each error has one text: Python's.
#pragma once

#include <map>
#include <set>

#include "mime/derive.h"
#include "state/commands.h"

namespace deliveries {

constexpr size_t INLINE_MAX_BYTES = 131'072;
constexpr uint32_t MAIL_DICTIONARY = 1;
constexpr int64_t INTERNAL_TIME_MAX_MS = 281'474'976'710'655;
// A run ends behind the delivery that reaches one of these: the event loop waits for each call.
constexpr size_t RUN_DELIVERIES = 32, RUN_RECIPIENTS = 256, RUN_BYTES = 131'072;

inline void check_recipients(const vector<Recipient>& recipients) {
  require(!recipients.empty() && recipients.size() <= RECIPIENTS_PER_DELIVERY_MAX);
  std::set<Bytes> seen;
  for (const Recipient& each : recipients) {
    require(!each.account_id.empty() && each.account_id.size() <= ACCOUNT_ID_MAX_BYTES);
    require(seen.insert(each.account_id).second);
  }
}

inline Zstd checked_content(const Content& content) {
  require(bool(content.raw) != bool(content.zstd));
  Zstd given = content.raw ? Zstd{*content.raw, content.raw->size(), {}, 0} : *content.zstd;
  require(content.raw || (given.sha256.size() == 32 && given.dictionary <= MAIL_DICTIONARY));
  require(given.size_bytes && given.size_bytes <= INLINE_MAX_BYTES);
  return given;
}

// Nothing is added unless it passes.
inline void add_checked(const Delivery& asked, NativeChecked& run) {
  require_request_id(asked.request_id);
  int64_t time_ms = asked.internal_time_ms;
  require(-INTERNAL_TIME_MAX_MS <= time_ms && time_ms <= INTERNAL_TIME_MAX_MS);
  check_recipients(asked.recipients);
  Zstd given = checked_content(asked.content);
  run.data.push_back(given.data);
  run.sizes_bytes.push_back(given.size_bytes);
  run.sha256s.push_back(given.sha256);
  run.dictionaries.push_back(given.dictionary);
  run.internal_times_ms.push_back(time_ms);
  for (const Recipient& each : asked.recipients) run.account_ids.push_back(each.account_id);
}

inline string check(Bytes request, size_t first) {
  vector<Bytes> asked = parsed<DeliverMessagesRequest>(request).deliveries;
  NativeChecked run;
  size_t size_bytes = 0;
  for (size_t at = first; at < asked.size() && at - first < RUN_DELIVERIES; at++) {
    try {
      add_checked(parsed<Delivery>(asked[at]), run);
    } catch (Unusual) {
      break;
    }
    size_bytes += run.sizes_bytes.back();
    if (size_bytes >= RUN_BYTES || run.account_ids.size() >= RUN_RECIPIENTS) break;
  }
  return serialized(run, size_bytes);
}

inline string derived_of(Bytes raw) {
  try {
    return mime::derive(raw);
  } catch (Unusual) {
    return "";
  }
}

inline string commands(Bytes request, Bytes opened) {
  vector<Bytes> all_asked = parsed<DeliverMessagesRequest>(request).deliveries;
  auto run = parsed<NativeOpened>(opened);
  NativeCommands made;
  size_t recipient = 0;
  for (size_t at = 0; at < run.raws.size(); at++) {
    auto asked = parsed<Delivery>(all_asked.at(run.first + at));
    Command to_nobody{};
    to_nobody.request_id = asked.request_id;
    to_nobody.fingerprint = run.fingerprints.at(at);
    NewBody body{0, run.raws[at].size(), run.stored_bytes.at(at), run.sha256s.at(at)};
    to_nobody.deliver = Deliver{body, asked.internal_time_ms, {}, {}, {}};
    vector<Command> own;
    std::map<uint32_t, size_t> by_shard;
    for (const Recipient& to : asked.recipients) {
      auto [found, is_new] = by_shard.try_emplace(run.shards.at(recipient++), own.size());
      if (is_new) own.push_back(to_nobody);
      Command& command = own[found->second];
      command.deliver->recipients.push_back({to.account_id, {}, {}, command.fingerprint});
    }
    for (Command& each : own) made.commands.push_back(serialized(each, 256));
    made.derived.push_back(derived_of(run.raws[at]));
  }
  return serialized(made);
}

}  // namespace deliveries
