// Maintains the UIDs, counters, index rows and flags of messages in mailboxes, like
// mailstore/messages/memberships.py.
#pragma once

#include "account_change.h"

// Returns the items that are not in `excluded`. Both lists must be sorted.
inline vector<Bytes> without(const vector<Bytes>& items, const vector<Bytes>& excluded) {
  vector<Bytes> remaining;
  std::set_difference(items.begin(), items.end(), excluded.begin(), excluded.end(),
      back_inserter(remaining));
  return remaining;
}

namespace memberships {

// Returns the message's membership in a mailbox, or null. The pointer is valid until the message
// joins or leaves a mailbox.
inline MembershipRecord* find(MessageRecord& message, uint32_t mailbox) {
  for (MembershipRecord& membership : message.memberships)
    if (membership.mailbox == mailbox) return &membership;
  return nullptr;
}

inline void touch(AccountChange& account, const MessageRecord& message,
    MembershipRecord& membership) {
  if (membership.modseq == account.modseq) return;
  auto key = [&] {
    return keys::touched(account.prefix, membership.mailbox, membership.modseq, membership.uid);
  };
  if (membership.modseq) account.txn.remove(key());
  membership.modseq = account.mailbox(membership.mailbox).highest_modseq = account.modseq;
  account.txn.put_bytes(key(), keys::target(message.message));
  account.record_change(MAILBOX, UPDATED, membership.mailbox);
}

// Updates a mailbox's counters. `delta` is 1 for an added message and -1 for a removed one.
inline void count(AccountChange& account, const MessageRecord& message, MembershipRecord membership,
                  int delta) {
  MailboxRecord& mailbox = account.mailbox(membership.mailbox);
  require(message.size_bytes <= BODY_MAX_BYTES);
  account.txn.add(mailbox.total_messages, delta);
  account.txn.add(mailbox.unseen_messages, delta * !has(message.keywords, SEEN));
  account.txn.add(mailbox.deleted_messages, delta * membership.deleted);
  account.txn.add(mailbox.size_bytes, delta * int64_t(message.size_bytes));
  account.count_keywords(membership.mailbox, message.keywords, delta);
}

inline MembershipRecord join(AccountChange& account, MailboxRecord& mailbox, MessageRecord& message,
                             bool deleted) {
  require(mailbox.uid_next < UINT32_MAX && message.memberships.size() < TARGETS_PER_MESSAGE_MAX);
  MembershipRecord membership{mailbox.mailbox, mailbox.uid_next++, deleted, account.now_ms, 0};
  count(account, message, membership, 1);
  if (!account.txn.is_dry_run()) {  // A dry run discards writes, so building them would waste time.
    Bytes prefix = account.prefix;
    Key target = keys::target(message.message);
    int64_t time_ms = message.internal_time_ms;
    account.txn.put_bytes(keys::uid(prefix, membership.mailbox, membership.uid), target);
    account.txn.put_bytes(keys::received(prefix, membership.mailbox, time_ms, membership.uid),
        target);
    touch(account, message, membership);
  }
  return message.memberships.emplace_back(membership);
}

inline void leave(AccountChange& account, MessageRecord& message, MembershipRecord membership) {
  count(account, message, membership, -1);
  account.mailbox(membership.mailbox).highest_modseq = account.modseq;
  account.record_change(MAILBOX, UPDATED, membership.mailbox);
  Transaction& txn = account.txn;
  txn.remove(keys::touched(account.prefix, membership.mailbox, membership.modseq, membership.uid));
  txn.put_bytes(keys::vanished(account.prefix, membership.mailbox, account.modseq, membership.uid),
      "");
  txn.remove(keys::uid(account.prefix, membership.mailbox, membership.uid));
  txn.remove(keys::received(account.prefix, membership.mailbox, message.internal_time_ms,
      membership.uid));
  auto& all_memberships = message.memberships;
  auto is_same_mailbox = [&](const MembershipRecord& each) {
    return each.mailbox == membership.mailbox;
  };
  all_memberships.erase(std::remove_if(all_memberships.begin(), all_memberships.end(),
      is_same_mailbox), all_memberships.end());
}

inline void set_keywords(AccountChange& account, MessageRecord& message, vector<Bytes> after) {
  int unseen = has(message.keywords, SEEN) - has(after, SEEN);
  for (MembershipRecord& membership : message.memberships) {
    account.txn.add(account.mailbox(membership.mailbox).unseen_messages, unseen);
    account.count_keywords(membership.mailbox, without(message.keywords, after), -1);
    account.count_keywords(membership.mailbox, without(after, message.keywords), 1);
    touch(account, message, membership);
  }
  message.keywords = std::move(after);
}

inline void set_deleted(AccountChange& account, const MessageRecord& message,
                        MembershipRecord& membership, bool deleted) {
  account.txn.add(account.mailbox(membership.mailbox).deleted_messages,
      deleted - membership.deleted);
  membership.deleted = deleted;
  touch(account, message, membership);
}

}  // namespace memberships
