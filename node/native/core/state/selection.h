// Finds the messages that a command selects, like mailstore/messages/selection.py.
#pragma once

#include "memberships.h"

struct Selected {
  vector<MessageRecord> messages;
  Packed<uint64_t> not_found;
  uint32_t mailbox = 0;     // For a selection by UID, the mailbox of the UIDs.
  uint32_t resume_uid = 0;  // For a selection by UID, the first UID beyond the limit.
};

namespace selection {

// UIDs are looked up one by one, so Python's range scan is faster if most of them are missing.
constexpr size_t LOOKUPS_MAX = 3 * MESSAGES_PER_COMMAND_MAX;

// Adds a message to the selection, and returns whether the message exists.
inline bool add(AccountChange& account, uint64_t number, Selected& selected) {
  Bytes stored = account.txn.get(keys::message_record(account.prefix, number));
  if (stored.empty()) return false;
  MessageRecord& message = selected.messages.emplace_back(parse_message<MessageRecord>(stored));
  require(message.message == number);
  require_keywords(message.keywords);
  return true;
}

inline void require_ranges(const vector<uint32_t>& ranges) {
  require(ranges.size() % 2 == 0 && ranges.size() <= 2 * UID_PAIRS_PER_COMMAND_MAX);
  for (size_t at = 0; at < ranges.size(); at += 2)
    require((at ? ranges[at - 1] : 0) < ranges[at] && ranges[at] <= ranges[at + 1]);
}

inline Selected by_uid(AccountChange& account, const UidSelection& request) {
  Transaction& txn = account.txn;
  MailboxRecord mailbox = account.read_mailbox(request.mailbox);
  txn.expect(mailbox.uid_validity == request.uid_validity);
  require_ranges(request.ranges);
  Selected selected;
  selected.mailbox = request.mailbox;
  size_t lookups = 0, found = 0, wanted = 0;
  for (size_t at = 0; at < request.ranges.size(); at += 2) {
    uint32_t first = request.ranges[at], last = request.ranges[at + 1];
    for (uint32_t uid = first; uid <= last && uid < mailbox.uid_next; uid++) {
      require(++lookups <= LOOKUPS_MAX);
      Key key = keys::uid(account.prefix, request.mailbox, uid);
      Bytes target = txn.get(key);
      if (txn.is_wanted(key) && ++wanted > MESSAGES_PER_COMMAND_MAX) return selected;
      if (target.empty()) continue;
      if (++found > MESSAGES_PER_COMMAND_MAX) {
        selected.resume_uid = uid;
        return selected;
      }
      bool exists = add(account, keys::decode_number(target), selected);
      auto membership =
          exists ? memberships::find(selected.messages.back(), request.mailbox) : nullptr;
      txn.expect(membership && membership->uid == uid);
    }
  }
  return selected;
}

inline Selected select(AccountChange& account, const Selection& request) {
  require(!account.record.doomed_mailboxes);
  require(request.messages.size() <= (request.uids ? 0 : MESSAGES_PER_COMMAND_MAX));
  if (request.uids) return by_uid(account, *request.uids);
  std::set distinct(request.messages.begin(), request.messages.end());
  require(distinct.size() == request.messages.size());
  Selected selected;
  for (uint64_t number : request.messages)
    if (!add(account, number, selected)) selected.not_found.push_back(number);
  return selected;
}

}  // namespace selection
