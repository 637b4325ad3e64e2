// Finds the messages that a command selects (mailstore/messages/selection.py).
#pragma once

#include "memberships.h"

struct Selected {
  vector<MessageRecord> messages;
  Packed<uint64_t> not_found;
  uint32_t mailbox = 0;     // by UID: whose UIDs
  uint32_t resume_uid = 0;  // by UID: the first that is behind the limit of a command
};

namespace selection {

// UIDs are looked up one by one. Where most of a range is gone, Python's scan is faster.
constexpr size_t LOOKUPS_MAX = 3 * MESSAGES_PER_COMMAND_MAX;

// Whether it is there.
inline bool add(AccountChange& account, uint64_t number, Selected& selected) {
  Bytes stored = account.txn.get(keys::message_record(account.prefix, number));
  if (stored.empty()) return false;
  MessageRecord& message = selected.messages.emplace_back(parsed<MessageRecord>(stored));
  require(message.message == number);
  require_keywords(message.keywords);
  return true;
}

inline void require_ranges(const vector<uint32_t>& ranges) {
  require(ranges.size() % 2 == 0 && ranges.size() <= 2 * UID_PAIRS_PER_COMMAND_MAX);
  for (size_t at = 0; at < ranges.size(); at += 2)
    require((at ? ranges[at - 1] : 0) < ranges[at] && ranges[at] <= ranges[at + 1]);
}

inline Selected by_uid(AccountChange& account, const UidSelection& asked) {
  Transaction& txn = account.txn;
  MailboxRecord mailbox = account.read_mailbox(asked.mailbox);
  txn.expect(mailbox.uid_validity == asked.uid_validity);
  require_ranges(asked.ranges);
  Selected selected;
  selected.mailbox = asked.mailbox;
  size_t lookups = 0, found = 0, wanted = 0;
  for (size_t at = 0; at < asked.ranges.size(); at += 2) {
    uint32_t first = asked.ranges[at], last = asked.ranges[at + 1];
    for (uint32_t uid = first; uid <= last && uid < mailbox.uid_next; uid++) {
      require(++lookups <= LOOKUPS_MAX);
      Key key = keys::uid(account.prefix, asked.mailbox, uid);
      Bytes target = txn.get(key);
      if (txn.is_wanted(key) && ++wanted > MESSAGES_PER_COMMAND_MAX) return selected;
      if (target.empty()) continue;
      if (++found > MESSAGES_PER_COMMAND_MAX) {
        selected.resume_uid = uid;
        return selected;
      }
      bool is_there = add(account, keys::number_of(target), selected);
      auto place = is_there ? memberships::find(selected.messages.back(), asked.mailbox) : nullptr;
      txn.expect(place && place->uid == uid);
    }
  }
  return selected;
}

inline Selected select(AccountChange& account, const Selection& asked) {
  require(!account.record.doomed_mailboxes);
  require(asked.messages.size() <= (asked.uids ? 0 : MESSAGES_PER_COMMAND_MAX));
  if (asked.uids) return by_uid(account, *asked.uids);
  require(std::set(asked.messages.begin(), asked.messages.end()).size() == asked.messages.size());
  Selected selected;
  for (uint64_t number : asked.messages)
    if (!add(account, number, selected)) selected.not_found.push_back(number);
  return selected;
}

}  // namespace selection
