// The Deliver and Append commands, like delivery.py, messages.py, threads.py and blobs.py in
// mailstore/messages.
#pragma once

#include "documents.h"
#include "memberships.h"
#include "shard_clock.h"

namespace delivery {

// Returns the account-independent fields of the message record for a Deliver or an AppendItem.
template <class Item>
MessageRecord make_message_record(const Context& context, const Item& item, size_t ordinal) {
  const NewBody& body = item.body;
  require(body.ordinal == ordinal && body.sha256.size() == 32);
  require(std::max(body.size_bytes, body.stored_bytes) <= BODY_MAX_BYTES);
  require(body.ordinal <= UINT32_MAX - context.command.body_base);
  MessageRecord message{};
  message.format = FORMAT;
  message.body = {context.entry_index, context.command.body_base + body.ordinal};
  message.size_bytes = body.size_bytes;
  message.stored_bytes = body.stored_bytes;
  message.sha256 = body.sha256;
  message.internal_time_ms = item.internal_time_ms ? item.internal_time_ms : context.now_ms;
  message.derived = item.derived;
  message.thread_keys = item.thread_keys;
  return message;
}

// A message that merges threads, or that refers to a merged thread, is left to Python.
inline uint64_t join_thread(AccountChange& account, const MessageRecord& message) {
  vector<Bytes> seen, unknown;
  uint64_t thread = 0;
  for (Cursor digests{message.thread_keys}; !digests.at_end();) {
    Bytes digest = digests.take(8);
    require(!has(seen, digest) && seen.size() < THREAD_KEYS_MAX);
    seen.push_back(digest);
    Key key = keys::thread_key(account.prefix, digest);
    Bytes stored = account.txn.get(key);
    if (stored.empty()) {
      unknown.push_back(digest);
      continue;
    }
    auto row = parse_message<ThreadKeyRecord>(stored);
    account.txn.add(row.references, 1);
    account.txn.put(key, row);
    if (!thread) thread = row.thread;
    require(row.thread == thread || !account.merges_threads);
  }
  if (!thread) {
    thread = message.message;
  } else if (thread <= account.record.highest_merged_thread) {
    Bytes stored = account.txn.get(keys::thread_record(account.prefix, thread));
    require(!parse_message<ThreadRecord>(stored).merged_into);
  }
  for (Bytes digest : unknown)
    account.txn.put(keys::thread_key(account.prefix, digest), ThreadKeyRecord{FORMAT, thread, 1});
  return thread;
}

inline void add_body_reference(AccountChange& account, const MessageRecord& message) {
  Transaction& txn = account.txn;
  Key key = keys::blob(message.body);
  auto blob = parse_message<BlobRecord>(txn.get_new(key));
  if (!blob.references)
    blob = {FORMAT, 0, message.size_bytes, message.stored_bytes, message.sha256};
  txn.add(blob.references, 1);
  txn.put(key, blob);
  key = keys::blob_access(account.prefix, message.body);
  uint64_t references = parse_message<CountRecord>(txn.get_new(key)).count + 1;
  txn.put(key, CountRecord{FORMAT, references});
}

inline void charge_quota(AccountChange& account, uint64_t size_bytes) {
  AccountRecord& record = account.record;
  account.txn.add(record.used_bytes, size_bytes);
  account.txn.add(record.used_messages, 1);
  require(!record.quota_bytes || record.used_bytes <= record.quota_bytes);
  require(!record.quota_messages || record.used_messages <= record.quota_messages);
}

inline vector<MailboxRecord*> resolve(AccountChange& account, const vector<Target>& targets) {
  if (targets.empty()) return {&account.mailbox(INBOX)};
  require(targets.size() <= TARGETS_PER_MESSAGE_MAX);
  vector<MailboxRecord*> mailboxes;
  for (const Target& target : targets) {
    MailboxRecord* mailbox = &account.resolve_target(target);
    if (!has(mailboxes, mailbox)) mailboxes.push_back(mailbox);
  }
  return mailboxes;
}

inline StoredMessage store(AccountChange& account, MessageRecord message,
                           const vector<MailboxRecord*>& mailboxes, const vector<Bytes>& keywords,
                           bool deleted) {
  require_keywords(keywords);
  charge_quota(account, message.size_bytes);
  message.keywords = keywords;
  message.message = account.record.next_message;
  account.txn.add(account.record.next_message, 1);
  message.created_modseq = message.modseq = account.modseq;
  message.thread = join_thread(account, message);
  account.record_message_created(message, deleted);
  vector<StoredMembership> stored_memberships;
  for (MailboxRecord* mailbox : mailboxes) {
    MembershipRecord membership = memberships::join(account, *mailbox, message, deleted);
    stored_memberships.push_back({membership.mailbox, mailbox->uid_validity, membership.uid,
                                  deleted, membership.saved_ms, membership.modseq});
  }
  account.txn.put(keys::message_record(account.prefix, message.message), message);
  account.txn.put_bytes(keys::thread_member(account.prefix, message.thread, message.message), "");
  add_body_reference(account, message);
  account.add_to_feed(message, CREATED);
  return {message.message, message.thread,     message.body,  std::move(stored_memberships),
          message.modseq,  message.size_bytes, message.sha256};
}

inline DeliverReply deliver(const Context& context, const Deliver& action) {
  const Command& command = context.command;
  require(!action.recipients.empty() && action.recipients.size() <= RECIPIENTS_PER_DELIVERY_MAX);
  require(command.body_count == 1);
  MessageRecord content = make_message_record(context, action, 0);
  DeliverReply reply;
  for (const DeliverRecipient& to : action.recipients) {
    AccountChange account(context, context.txn.get_prefix(to.account_id));
    account.check_incarnation(to.incarnation);
    RecipientReply& recipient_reply = reply.recipients.emplace_back();
    recipient_reply.message =
        store(account, content, resolve(account, to.targets), to.keywords, false);
    recipient_reply.state = account.close();
    Bytes fingerprint = to.fingerprint.empty() ? command.fingerprint : to.fingerprint;
    shard_clock::store_request_result(context.txn, command.request_id, to.account_id,
                          {FORMAT, fingerprint, {}, serialize_message(recipient_reply)});
  }
  return reply;
}

inline AppendOutcome append(const Context& context, AccountChange& account, const Append& action) {
  require(!action.items.empty() && action.items.size() <= MESSAGES_PER_COMMAND_MAX);
  documents::apply_changes(account, action.document_changes);
  AppendOutcome outcome;
  for (const AppendItem& item : action.items) {
    vector<MailboxRecord*> mailboxes = resolve(account, item.targets);
    if (item.uid) {
      account.txn.expect(mailboxes.size() == 1 && item.uid >= mailboxes.at(0)->uid_next);
      mailboxes.at(0)->uid_next = item.uid;
    }
    MessageRecord content = make_message_record(context, item, outcome.messages.size());
    outcome.messages.push_back(store(account, content, mailboxes, item.keywords, item.deleted));
  }
  return outcome;
}

}  // namespace delivery
