// The MoveMessages command, like mailstore/messages/moves.py.
#pragma once

#include "selection.h"

inline MapOutcome move_messages(AccountChange& account, const MoveMessages& action) {
  MailboxRecord& target = account.resolve_target(action.target);
  Selected selected = selection::select(account, action.messages);
  uint32_t source = selected.mailbox;
  if (!source) source = account.read_mailbox(action.source).mailbox;
  require(!action.source || action.source == source);
  account.txn.expect(source != target.mailbox);
  MapOutcome outcome{{}, selected.not_found, selected.resume_uid};
  // The target's UIDs are assigned in the order of the source's UIDs.
  std::map<uint32_t, std::pair<MessageRecord*, MembershipRecord>> by_uid;
  for (MessageRecord& message : selected.messages) {
    if (MembershipRecord* membership = memberships::find(message, source))
      require(by_uid.try_emplace(membership->uid, &message, *membership).second);
    else
      outcome.not_found.push_back(message.message);
  }
  for (auto& [source_uid, entry] : by_uid) {
    auto [message, membership] = entry;
    bool was_marked = is_marked(*message);
    memberships::leave(account, *message, membership);
    MembershipRecord* existing = memberships::find(*message, target.mailbox);
    uint32_t uid =
        existing ? existing->uid : memberships::join(account, target, *message, false).uid;
    account.record_message_updated(*message, was_marked, source);
    outcome.mapped.push_back(
        {message->message, source_uid, target.mailbox, target.uid_validity, uid});
  }
  return outcome;
}
