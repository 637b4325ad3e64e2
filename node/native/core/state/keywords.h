// ModifyKeywords (mailstore/messages/keywords.py).
#pragma once

#include "selection.h"

inline vector<Bytes> keywords_after(const ModifyKeywords& asked, const MessageRecord& message) {
  if (asked.replace) return asked.keywords;
  vector<Bytes> kept = without(message.keywords, asked.remove), after;
  std::set_union(kept.begin(), kept.end(), asked.add.begin(), asked.add.end(),
                 back_inserter(after));
  require(after.size() <= KEYWORDS_PER_MESSAGE_MAX);
  return after;
}

inline ChangeOutcome modify_keywords(AccountChange& account, const ModifyKeywords& asked) {
  for (auto* keywords : {&asked.add, &asked.remove, &asked.keywords}) require_keywords(*keywords);
  require(without(asked.add, asked.remove) == asked.add);
  require(!asked.replace || (asked.add.empty() && asked.remove.empty()));
  require(!asked.deleted || asked.messages.uids);
  Selected selected = selection::select(account, asked.messages);
  ChangeOutcome outcome{{}, {}, selected.not_found, selected.resume_uid};
  for (MessageRecord& message : selected.messages) {
    MembershipRecord* place = memberships::find(message, selected.mailbox);  // by UID only
    const uint64_t& modseq = place ? place->modseq : message.modseq;
    uint32_t uid = place ? place->uid : 0;
    if (asked.unchanged_since && modseq > *asked.unchanged_since) {
      outcome.modified.push_back({message.message, uid});
      continue;
    }
    vector<Bytes> after = keywords_after(asked, message);
    bool other_keywords = after != message.keywords;
    bool other_deleted = place && asked.deleted && place->deleted != *asked.deleted;
    if (other_keywords) memberships::set_keywords(account, message, after);
    if (other_deleted) memberships::set_deleted(account, message, *place, *asked.deleted);
    if (other_keywords || other_deleted) account.message_changed(message);
    outcome.changed.push_back({message.message, modseq, uid, after, place && place->deleted});
  }
  return outcome;
}
