// The ModifyKeywords command, like mailstore/messages/keywords.py.
#pragma once

#include "selection.h"

inline vector<Bytes> keywords_after(const ModifyKeywords& action, const MessageRecord& message) {
  if (action.replace) return action.keywords;
  vector<Bytes> kept = without(message.keywords, action.remove), after;
  std::set_union(kept.begin(), kept.end(), action.add.begin(), action.add.end(),
                 back_inserter(after));
  require(after.size() <= KEYWORDS_PER_MESSAGE_MAX);
  return after;
}

inline ChangeOutcome modify_keywords(AccountChange& account, const ModifyKeywords& action) {
  for (auto* keywords : {&action.add, &action.remove, &action.keywords})
    require_keywords(*keywords);
  require(without(action.add, action.remove) == action.add);
  require(!action.replace || (action.add.empty() && action.remove.empty()));
  require(!action.deleted || action.messages.uids);
  Selected selected = selection::select(account, action.messages);
  ChangeOutcome outcome{{}, {}, selected.not_found, selected.resume_uid};
  for (MessageRecord& message : selected.messages) {
    // This is null unless the messages were selected by UID.
    MembershipRecord* membership = memberships::find(message, selected.mailbox);
    const uint64_t& modseq = membership ? membership->modseq : message.modseq;
    uint32_t uid = membership ? membership->uid : 0;
    if (action.unchanged_since && modseq > *action.unchanged_since) {
      outcome.modified.push_back({message.message, uid});
      continue;
    }
    vector<Bytes> after = keywords_after(action, message);
    bool keywords_differ = after != message.keywords;
    bool deleted_differs = membership && action.deleted && membership->deleted != *action.deleted;
    bool was_marked = is_marked(message);
    if (keywords_differ) memberships::set_keywords(account, message, after);
    if (deleted_differs) memberships::set_deleted(account, message, *membership, *action.deleted);
    if (keywords_differ || deleted_differs) account.record_message_updated(message, was_marked);
    outcome.changed.push_back(
        {message.message, modseq, uid, after, membership && membership->deleted});
  }
  return outcome;
}
