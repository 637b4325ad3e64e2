// Builds the per-recipient results of deliveries, like services/writing/results.py and
// wire/tokens.py.
#pragma once

#include "interface.h"
#include "state/commands.h"

namespace results {

inline string format_id(char kind, uint64_t number) {
  constexpr Bytes DIGITS = "0123456789abcdefghijklmnopqrstuv";
  string text(1, kind);
  do text.insert(1, 1, DIGITS[number % 32]);
  while (number /= 32);
  return text;
}

// Computes the CRC bit by bit, which is fast enough for the few bytes of a state token.
inline uint32_t crc32c(Bytes bytes) {
  uint32_t crc = ~0u;
  for (uint8_t byte : bytes) {
    crc ^= byte;
    for (int bit = 0; bit < 8; bit++) crc = crc >> 1 ^ (crc & 1 ? 0x82f63b78 : 0);
  }
  return ~crc;
}

inline string format_state_token(const AccountState& state) {
  constexpr Bytes LETTERS = "ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_";
  string body, token = "1";
  for (uint64_t number : {uint64_t(state.restore_epoch), state.creation_index, state.modseq, {}})
    append_varint(body, number);
  uint32_t check = crc32c(body);
  body += {char(check >> 8), char(check)};
  Cursor bytes{body};
  for (size_t bit = 0; bit < 8 * body.size(); bit += 6)
    token += LETTERS[(bytes.peek(bit / 8) << 8 | bytes.peek(bit / 8 + 1)) >> (10 - bit % 8) & 63];
  return token;
}

inline string format_blob_id(const BodyPosition& body, uint64_t creation_index) {
  constexpr uint64_t CLOCK_CREATION_INDEX_MIN = uint64_t(1) << 48;
  string text = format_id('B', body.index) + format_id('-', body.ordinal);
  if (creation_index >= CLOCK_CREATION_INDEX_MIN) text += format_id('-', creation_index);
  return text;
}

inline RecipientResult to_recipient_result(const RecipientReply& recipient_reply) {
  const StoredMessage& stored = recipient_reply.message;
  vector<Membership> memberships;
  for (const StoredMembership& each : stored.memberships)
    memberships.push_back({format_id('F', each.mailbox), each.uid_validity, each.uid, each.deleted,
                      each.saved_ms, each.modseq});
  std::stable_sort(memberships.begin(), memberships.end(),
                   [](auto& a, auto& b) { return a.mailbox_id < b.mailbox_id; });
  string blob_id = format_blob_id(stored.body, recipient_reply.state.creation_index);
  return {format_id('M', stored.message), std::move(memberships),
          format_state_token(recipient_reply.state), std::move(blob_id),
          format_id('T', stored.thread)};
}

inline string build(Bytes reply) {
  NativeResults output;
  for (const RecipientReply& recipient_reply : parse_message<DeliverReply>(reply).recipients)
    output.results.push_back(
        recipient_reply.refusal ? "" : serialize_message(to_recipient_result(recipient_reply)));
  return serialize_message(output);
}

}  // namespace results
