// Runs the commands of a log entry in order, like mailstore/machine.py. It stops at the first
// unsupported command, which includes every command that would be rejected.
#pragma once

#include "delivery.h"
#include "keywords.h"
#include "moves.h"

namespace machine {

inline Bytes get_account_id(const Command& command) {
  if (command.append) return command.append->account_id;
  if (command.modify_keywords) return command.modify_keywords->account_id;
  if (command.move_messages) return command.move_messages->account_id;
  return command.write_documents->account_id;
}

inline string run(Transaction& txn, uint64_t index, const Command& command) {
  Context context{txn, command, index, shard_clock::advance(txn, command.time_ms)};
  shard_clock::check_request_id(txn, command.request_id, context.now_ms);
  auto& append = command.append;
  auto& modify = command.modify_keywords;
  auto& move = command.move_messages;
  auto& write = command.write_documents;
  require(bool(command.deliver) + bool(append) + bool(modify) + bool(move) + bool(write) == 1);
  Reply reply{};
  reply.format = FORMAT;
  if (command.deliver) {
    require(!command.incarnation);  // Each recipient has its own.
    reply.deliver = delivery::deliver(context, *command.deliver);
    return txn.is_dry_run() ? "" : serialize_message(reply);
  }
  require(command.body_count == (append ? append->items.size() : 0));
  Bytes account_id = get_account_id(command);
  AccountChange account(context, txn.get_prefix(account_id));
  account.check_incarnation(command.incarnation);
  if (append) reply.append = delivery::append(context, account, *append);
  if (modify) reply.changed = modify_keywords(account, *modify);
  if (move) reply.mapped = move_messages(account, *move);
  if (write) {
    documents::apply_changes(account, write->document_changes);
    reply.documents.emplace();
  }
  reply.state = account.close();
  string serialized_reply = serialize_message(reply);
  require(serialized_reply.size() <= REPLY_MAX_BYTES);
  shard_clock::store_request_result(txn, command.request_id, account_id,
                        {FORMAT, command.fingerprint, serialized_reply, {}});
  return serialized_reply;
}

inline string run_until(const CommandBatch& batch, const NativeRows& input, size_t end) {
  Transaction txn(input);
  vector<string> replies;
  for (size_t at = input.first; at < end; at++) {
    try {
      replies.push_back(run(txn, input.index, parse_message<Command>(batch.commands.at(at))));
    } catch (Unsupported) {
      if (txn.is_dry_run()) break;
      // Start again without this command, to discard its partial writes.
      return run_until(batch, input, at);
    }
  }
  NativeApplied& result = txn.result();
  if (!txn.is_dry_run()) {
    result.whole = replies.size() == batch.commands.size();
    result.replies = std::move(replies);
  }
  return serialize_message(result, 5 * result.digest_input.size() / 2);
}

inline string apply(Bytes payload, Bytes rows) {
  auto batch = parse_message<CommandBatch>(payload);
  require(batch.format == FORMAT);
  return run_until(batch, parse_message<NativeRows>(rows), batch.commands.size());
}

}  // namespace machine
