// Validates the deliveries of a request and builds their commands, like
// services/writing/shard_commands.py. An invalid delivery falls back to Python, so that error
// messages are defined in only one place.
#pragma once

#include <map>
#include <set>

#include "mime/derive.h"
#include "state/commands.h"

namespace deliveries {

constexpr size_t INLINE_MAX_BYTES = 131'072;
constexpr uint32_t MAIL_DICTIONARY = 1;
constexpr int64_t INTERNAL_TIME_MAX_MS = 281'474'976'710'655;
// A run of deliveries ends when it reaches one of these limits, because each call blocks the event
// loop.
constexpr size_t RUN_DELIVERIES = 32, RUN_RECIPIENTS = 256, RUN_BYTES = 131'072;

inline void check_recipients(const vector<Recipient>& recipients) {
  require(!recipients.empty() && recipients.size() <= RECIPIENTS_PER_DELIVERY_MAX);
  std::set<Bytes> seen;
  for (const Recipient& each : recipients) {
    require(!each.account_id.empty() && each.account_id.size() <= ACCOUNT_ID_MAX_BYTES);
    require(seen.insert(each.account_id).second);
  }
}

inline Zstd validate_content(const Content& content) {
  require(bool(content.raw) != bool(content.zstd));
  Zstd content_fields =
      content.raw ? Zstd{*content.raw, content.raw->size(), {}, 0} : *content.zstd;
  require(content.raw ||
      (content_fields.sha256.size() == 32 && content_fields.dictionary <= MAIL_DICTIONARY));
  require(content_fields.size_bytes && content_fields.size_bytes <= INLINE_MAX_BYTES);
  return content_fields;
}

// Validates a delivery and appends it to the run. The run is unchanged if validation fails.
inline void add_checked(const Delivery& delivery, NativeChecked& run) {
  require_request_id(delivery.request_id);
  int64_t time_ms = delivery.internal_time_ms;
  require(-INTERNAL_TIME_MAX_MS <= time_ms && time_ms <= INTERNAL_TIME_MAX_MS);
  check_recipients(delivery.recipients);
  Zstd content_fields = validate_content(delivery.content);
  run.data.push_back(content_fields.data);
  run.sizes_bytes.push_back(content_fields.size_bytes);
  run.sha256s.push_back(content_fields.sha256);
  run.dictionaries.push_back(content_fields.dictionary);
  run.internal_times_ms.push_back(time_ms);
  for (const Recipient& each : delivery.recipients) run.account_ids.push_back(each.account_id);
}

inline string check(Bytes request, size_t first) {
  vector<Bytes> delivery = parse_message<DeliverMessagesRequest>(request).deliveries;
  NativeChecked run;
  size_t size_bytes = 0;
  for (size_t at = first; at < delivery.size() && at - first < RUN_DELIVERIES; at++) {
    try {
      add_checked(parse_message<Delivery>(delivery[at]), run);
    } catch (Unsupported) {
      break;
    }
    size_bytes += run.sizes_bytes.back();
    if (size_bytes >= RUN_BYTES || run.account_ids.size() >= RUN_RECIPIENTS) break;
  }
  return serialize_message(run, size_bytes);
}

inline string derive_or_empty(Bytes raw) {
  try {
    return mime::derive(raw);
  } catch (Unsupported) {
    return "";
  }
}

inline string commands(Bytes request, Bytes contents) {
  vector<Bytes> all_deliveries = parse_message<DeliverMessagesRequest>(request).deliveries;
  auto run = parse_message<NativeOpened>(contents);
  NativeCommands result;
  size_t recipient = 0;
  for (size_t at = 0; at < run.raws.size(); at++) {
    auto delivery = parse_message<Delivery>(all_deliveries.at(run.first + at));
    Command base_command{};
    base_command.request_id = delivery.request_id;
    base_command.fingerprint = run.fingerprints.at(at);
    NewBody body{0, run.raws[at].size(), run.stored_bytes.at(at), run.sha256s.at(at)};
    base_command.deliver = Deliver{body, delivery.internal_time_ms, {}, {}, {}};
    vector<Command> shard_commands;
    std::map<uint32_t, size_t> by_shard;
    for (const Recipient& to : delivery.recipients) {
      auto [entry, is_new] =
          by_shard.try_emplace(run.shards.at(recipient++), shard_commands.size());
      if (is_new) shard_commands.push_back(base_command);
      Command& command = shard_commands[entry->second];
      command.deliver->recipients.push_back({to.account_id, {}, {}, command.fingerprint, {}});
    }
    for (Command& each : shard_commands) result.commands.push_back(serialize_message(each, 256));
    result.derived.push_back(derive_or_empty(run.raws[at]));
  }
  return serialize_message(result);
}

}  // namespace deliveries
