// MoveMessages (mailstore/messages/moves.py).
#pragma once

#include "selection.h"

inline MapOutcome move_messages(AccountChange& account, const MoveMessages& asked) {
  MailboxRecord& target = account.mailbox_of(asked.target);
  Selected selected = selection::select(account, asked.messages);
  uint32_t source = selected.mailbox;
  if (!source) source = account.read_mailbox(asked.source).mailbox;
  require(!asked.source || asked.source == source);
  account.txn.expect(source != target.mailbox);
  MapOutcome outcome{{}, selected.not_found, selected.resume_uid};
  // UIDs in the target rise as those of the source.
  std::map<uint32_t, std::pair<MessageRecord*, MembershipRecord>> by_uid;
  for (MessageRecord& message : selected.messages) {
    if (MembershipRecord* place = memberships::find(message, source))
      require(by_uid.try_emplace(place->uid, &message, *place).second);
    else
      outcome.not_found.push_back(message.message);
  }
  for (auto& [source_uid, found] : by_uid) {
    auto [message, place] = found;
    memberships::leave(account, *message, place);
    MembershipRecord* there = memberships::find(*message, target.mailbox);
    uint32_t uid = there ? there->uid : memberships::join(account, target, *message, false).uid;
    account.message_changed(*message);
    outcome.mapped.push_back(
        {message->message, source_uid, target.mailbox, target.uid_validity, uid});
  }
  return outcome;
}
