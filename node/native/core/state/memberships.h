// Messages in mailboxes: UIDs, counters, index rows, flags (mailstore/messages/memberships.py).
#pragma once

#include "account_change.h"

// Of two sorted lists.
inline vector<Bytes> without(const vector<Bytes>& some, const vector<Bytes>& others) {
  vector<Bytes> left;
  std::set_difference(some.begin(), some.end(), others.begin(), others.end(), back_inserter(left));
  return left;
}

namespace memberships {

// Valid until the message joins or leaves a mailbox.
inline MembershipRecord* find(MessageRecord& message, uint32_t mailbox) {
  for (MembershipRecord& place : message.memberships)
    if (place.mailbox == mailbox) return &place;
  return nullptr;
}

inline void touch(AccountChange& account, const MessageRecord& message, MembershipRecord& place) {
  if (place.modseq == account.modseq) return;
  auto key = [&] { return keys::touched(account.prefix, place.mailbox, place.modseq, place.uid); };
  if (place.modseq) account.txn.remove(key());
  place.modseq = account.mailbox(place.mailbox).highest_modseq = account.modseq;
  account.txn.put_bytes(key(), keys::target(message.message));
  account.changed(MAILBOX, UPDATED, place.mailbox);
}

// step: 1 for a message that comes, -1 for one that goes.
inline void count(AccountChange& account, const MessageRecord& message, MembershipRecord place,
                  int step) {
  MailboxRecord& mailbox = account.mailbox(place.mailbox);
  require(message.size_bytes <= BODY_MAX_BYTES);
  account.txn.add(mailbox.total_messages, step);
  account.txn.add(mailbox.unseen_messages, step * !has(message.keywords, SEEN));
  account.txn.add(mailbox.deleted_messages, step * place.deleted);
  account.txn.add(mailbox.size_bytes, step * int64_t(message.size_bytes));
  account.count_keywords(place.mailbox, message.keywords, step);
}

inline MembershipRecord join(AccountChange& account, MailboxRecord& mailbox, MessageRecord& message,
                             bool deleted) {
  require(mailbox.uid_next < UINT32_MAX && message.memberships.size() < TARGETS_PER_MESSAGE_MAX);
  MembershipRecord place{mailbox.mailbox, mailbox.uid_next++, deleted, account.now_ms, 0};
  count(account, message, place, 1);
  if (!account.txn.is_dry()) {  // it would only take time
    Bytes prefix = account.prefix;
    Key target = keys::target(message.message);
    int64_t time_ms = message.internal_time_ms;
    account.txn.put_bytes(keys::uid(prefix, place.mailbox, place.uid), target);
    account.txn.put_bytes(keys::received(prefix, place.mailbox, time_ms, place.uid), target);
    touch(account, message, place);
  }
  return message.memberships.emplace_back(place);
}

inline void leave(AccountChange& account, MessageRecord& message, MembershipRecord place) {
  count(account, message, place, -1);
  account.mailbox(place.mailbox).highest_modseq = account.modseq;
  account.changed(MAILBOX, UPDATED, place.mailbox);
  Transaction& txn = account.txn;
  txn.remove(keys::touched(account.prefix, place.mailbox, place.modseq, place.uid));
  txn.put_bytes(keys::vanished(account.prefix, place.mailbox, account.modseq, place.uid), "");
  txn.remove(keys::uid(account.prefix, place.mailbox, place.uid));
  txn.remove(keys::received(account.prefix, place.mailbox, message.internal_time_ms, place.uid));
  auto& places = message.memberships;
  auto is_it = [&](const MembershipRecord& each) { return each.mailbox == place.mailbox; };
  places.erase(std::remove_if(places.begin(), places.end(), is_it), places.end());
}

inline void set_keywords(AccountChange& account, MessageRecord& message, vector<Bytes> after) {
  int unseen = has(message.keywords, SEEN) - has(after, SEEN);
  for (MembershipRecord& place : message.memberships) {
    account.txn.add(account.mailbox(place.mailbox).unseen_messages, unseen);
    account.count_keywords(place.mailbox, without(message.keywords, after), -1);
    account.count_keywords(place.mailbox, without(after, message.keywords), 1);
    touch(account, message, place);
  }
  message.keywords = std::move(after);
}

inline void set_deleted(AccountChange& account, const MessageRecord& message,
                        MembershipRecord& place, bool deleted) {
  account.txn.add(account.mailbox(place.mailbox).deleted_messages, deleted - place.deleted);
  place.deleted = deleted;
  touch(account, message, place);
}

}  // namespace memberships
