// The shard's clock and the stored result of each request, like mailstore/shard_clock.py.
#pragma once

#include "rules.h"
#include "transaction.h"

namespace shard_clock {

// Advances the shard's clock and returns its value. Falls back to Python if stored results must be
// expired.
inline int64_t advance(Transaction& txn, int64_t time_ms) {
  auto clock = txn.read_existing<ClockRecord>(keys::shard_clock());
  require(clock.clock_ms >= 0 && std::max(clock.clock_ms, time_ms) <= TIME_MAX_MS);
  if (time_ms <= clock.clock_ms) return clock.clock_ms;
  txn.expect((time_ms - REQUEST_ID_WINDOW_MS) / REQUEST_BUCKET_MS <= clock.oldest_bucket);
  clock.clock_ms = time_ms;
  txn.put(keys::shard_clock(), clock);
  return time_ms;
}

inline int64_t get_timestamp_ms(Bytes request_id) {
  return keys::decode_number(request_id.substr(0, 6));
}

inline void check_request_id(Transaction& txn, Bytes request_id, int64_t now_ms) {
  if (request_id.empty()) return;
  require_request_id(request_id);
  int64_t ahead_ms = get_timestamp_ms(request_id) - now_ms;
  txn.expect(-REQUEST_ID_WINDOW_MS <= ahead_ms && ahead_ms <= REQUEST_ID_FUTURE_MS);
}

// Stores the result of a request. A retry falls back to Python, which returns the stored reply.
inline void store_request_result(Transaction& txn, Bytes request_id, Bytes account_id,
    RequestRecord record) {
  if (request_id.empty()) return;
  uint32_t bucket = uint32_t(get_timestamp_ms(request_id) / REQUEST_BUCKET_MS);
  Key key = keys::request(bucket, request_id, account_id);
  auto clock = txn.read_existing<ClockRecord>(keys::shard_clock());
  auto requests = parse_message<CountRecord>(txn.get(keys::request_count(bucket)));
  txn.expect(txn.get(key).empty() && clock.request_count < REQUESTS_PER_SHARD_MAX);
  txn.add(clock.request_count, 1);
  txn.add(requests.count, 1);
  txn.put(key, record);
  txn.put(keys::shard_clock(), clock);
  txn.put(keys::request_count(bucket), CountRecord{FORMAT, requests.count});
}

}  // namespace shard_clock
