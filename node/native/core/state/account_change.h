// Tracks the changes of one command to an account, like mailstore/accounts/account_change.py.
#pragma once

#include <map>
#include <set>

#include "commands.h"
#include "rules.h"
#include "transaction.h"

struct Context {
  Transaction& txn;
  const Command& command;
  uint64_t entry_index;
  int64_t now_ms;
};

// Returns why a command changes messages, like mailstore/feed_causes.py.
inline uint32_t derive_cause(const Command& command) {
  if (command.deliver) return DELIVERED;
  if (command.modify_keywords) return FLAGS_CHANGED;
  if (command.move_messages) return MOVED;
  if (command.write_documents) return 0;
  return command.append->cause ? command.append->cause : uint32_t(APPENDED);
}

// Returns whether a message has the Deleted flag in all of its mailboxes.
inline bool is_marked(const MessageRecord& message) {
  for (const MembershipRecord& membership : message.memberships)
    if (!membership.deleted) return false;
  return true;
}

class AccountChange {
 public:
  Transaction& txn;
  const Bytes prefix;
  const int64_t now_ms;
  const bool merges_threads;
  AccountRecord record;
  uint64_t modseq;

  AccountChange(const Context& context, Bytes prefix)
      : txn(context.txn),
        prefix(prefix),
        now_ms(context.now_ms),
        merges_threads(context.command.merge_threads),
        record(txn.read_existing<AccountRecord>(keys::account_record(prefix))),
        modseq(record.modseq),
        cause_(derive_cause(context.command)),
        records_marks_(context.command.record_marks),
        has_feed_(txn.read_existing<ClockRecord>(keys::shard_clock()).next_feed_sequence) {
    txn.add(modseq, 1);
  }

  // Leaves the command to Python, which rejects it, if it is meant for another incarnation.
  void check_incarnation(const optional<Incarnation>& expected) {
    txn.expect(!expected || (expected->restore_epoch == record.restore_epoch &&
                             expected->creation_index == record.creation_index));
  }

  void record_change(ObjectKind object, ChangeKind change, uint64_t number) {
    if (is_first_change(object, number))
      changes_.push_back({object, change, number, 0, false, false, 0, {}});
  }

  void record_message_created(const MessageRecord& message, bool deleted) {
    if (is_first_change(MESSAGE, message.message))
      changes_.push_back({MESSAGE, CREATED, message.message, message.thread, false,
                          records_marks_ && deleted, 0, {}});
  }

  // A command names each document at most once.
  void record_document_change(Bytes name, ChangeKind change) {
    if (!txn.is_dry_run()) changes_.push_back({DOCUMENT, change, 0, 0, false, false, 0, name});
  }

  // Records for the feed what became of a submission. `change` must outlive this object.
  void record_submission_changes(const DocumentChange& change) {
    // A dry run writes no feed, so the row would otherwise cost each command another call.
    if (change.with_rename_history) txn.get(keys::rename_history(prefix));
    submission_changes_.push_back(&change);
  }

  MailboxRecord read_mailbox(uint32_t number) {
    auto mailbox = txn.read_existing<MailboxRecord>(keys::mailbox_record(prefix, number));
    txn.expect(mailbox.mailbox == number);
    mailbox.mailbox = number;  // A dry run has no record yet but needs the number.
    return mailbox;
  }

  // Returns a mailbox record for editing in place. As in Python, the record is written even if it
  // is unchanged, because state digests cover every write.
  MailboxRecord& mailbox(uint32_t number) {
    auto [entry, is_new] = mailboxes_.try_emplace(number);
    if (is_new) entry->second = read_mailbox(number);
    return entry->second;
  }

  MailboxRecord& resolve_target(const Target& target) {
    if (!target.role) return mailbox(target.mailbox.value_or(0));
    Bytes number = txn.get(keys::mailbox_role(prefix, *target.role));
    txn.expect(number.size() == 4);
    return mailbox(number.empty() ? INBOX : uint32_t(keys::decode_number(number)));
  }

  void count_keywords(uint32_t mailbox, const vector<Bytes>& keywords, int step) {
    for (Bytes keyword : keywords) {
      auto [entry, is_new] = keyword_counts_.try_emplace({mailbox, keyword});
      if (is_new)
        entry->second =
            parse_message<CountRecord>(txn.get(keys::keyword(prefix, mailbox, keyword))).count;
      txn.add(entry->second, step);
    }
  }

  // Describes a message for the feed, like mailstore/feed_objects.py. Each message is passed once,
  // in its final state. `left_mailbox` is 0 unless the message was moved.
  void add_to_feed(const MessageRecord& message, ChangeKind change, uint32_t left_mailbox = 0) {
    if (!has_feed_) return;
    FeedObject object{MESSAGE, change, message.message, message.thread, {}, {}};
    for (const MembershipRecord& membership : message.memberships)
      object.mailboxes.push_back(describe_mailbox(membership.mailbox));
    if (left_mailbox) object.removed_from.push_back(describe_mailbox(left_mailbox));
    feed_objects_.push_back(std::move(object));
  }

  void record_message_updated(MessageRecord& message, bool was_marked, uint32_t left_mailbox = 0) {
    add_to_feed(message, UPDATED, left_mailbox);
    message.modseq = modseq;
    ObjectChange change{MESSAGE, UPDATED, message.message, 0, false, false, 0, {}};
    if (records_marks_) {
      change.was_marked = was_marked;
      change.is_marked = is_marked(message);
      if (change.was_marked != change.is_marked) change.marked_thread = message.thread;
    }
    if (is_first_change(MESSAGE, message.message)) changes_.push_back(change);
    txn.put(keys::message_record(prefix, message.message), message);
  }

  AccountState close() {
    if (!changes_.empty()) {
      txn.expect(record.trim_due_ms);  // Otherwise Python must queue a trim task.
      record.modseq = modseq;
      txn.put(keys::change(prefix, modseq), ChangeRecord{FORMAT, std::move(changes_), now_ms});
      if (has_feed_) append_feed_records();
    }
    txn.put(keys::account_record(prefix), record);
    for (auto& [number, each] : mailboxes_) txn.put(keys::mailbox_record(prefix, number), each);
    for (auto& [mailbox_and_keyword, count] : keyword_counts_) {
      Key key = keys::keyword(prefix, mailbox_and_keyword.first, mailbox_and_keyword.second);
      count ? txn.put(key, CountRecord{FORMAT, count}) : txn.remove(key);
    }
    return {record.restore_epoch, record.creation_index, record.modseq};
  }

 private:
  bool is_first_change(ObjectKind object, uint64_t number) {
    return !txn.is_dry_run() && changed_.emplace(object, number).second;
  }

  FeedMailboxRecord describe_mailbox(uint32_t number) {
    auto edited = mailboxes_.find(number);
    return {number, edited != mailboxes_.end() ? edited->second.role : read_mailbox(number).role};
  }

  void append_feed_records() {
    if (!feed_objects_.empty()) append_feed_record(std::move(feed_objects_), {}, {});
    for (const DocumentChange* change : submission_changes_) {
      Bytes history = change->with_rename_history ? txn.get(keys::rename_history(prefix)) : Bytes();
      append_feed_record({}, change->submission_changes, history);
    }
  }

  void append_feed_record(vector<FeedObject> objects, Bytes submission_changes, Bytes history) {
    auto clock = txn.read_existing<ClockRecord>(keys::shard_clock());
    txn.put(keys::feed_record(clock.next_feed_sequence),
            FeedRecord{FORMAT, keys::parse_account(prefix), record.restore_epoch,
                       record.creation_index, modseq, now_ms, cause_, std::move(objects),
                       submission_changes, history});
    txn.add(clock.next_feed_sequence, 1);
    txn.put(keys::shard_clock(), clock);
  }

  const uint32_t cause_;
  const bool records_marks_;
  const bool has_feed_;
  vector<FeedObject> feed_objects_;
  vector<const DocumentChange*> submission_changes_;
  std::map<uint32_t, MailboxRecord> mailboxes_;
  std::map<std::pair<uint32_t, Bytes>, uint64_t> keyword_counts_;
  std::set<std::pair<ObjectKind, uint64_t>> changed_;
  vector<ObjectChange> changes_;  // In the order of their first change.
};
