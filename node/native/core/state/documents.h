// The changes to documents in WriteDocuments and Append, like mailstore/documents.
#pragma once

#include "account_change.h"

namespace documents {

// Returns a name without its last segment, and with at most two segments.
inline Bytes get_collection(Bytes name) {
  size_t first_slash = name.find('/');
  size_t second_slash = name.find('/', first_slash + 1);
  return name.substr(0, second_slash == NOT_FOUND ? first_slash : second_slash);
}

// Falls back to Python unless a name is valid and consists of printable ASCII characters.
inline void require_name(Bytes name) {
  require(name.size() <= DOCUMENT_NAME_MAX_BYTES);
  require(all(name, [](char32_t c) { return c == ' ' || is_visible(c); }));
  require(contains(name, "/") && !contains(name, "//"));
  require(name.front() != '/' && name.back() != '/');
  require(get_collection(name).size() <= COLLECTION_NAME_MAX_BYTES);
}

inline bool is_valid_time(int64_t time_ms) { return time_ms >= 0 && time_ms <= TIME_MAX_MS; }

inline void require_changes(const vector<DocumentChange>& changes) {
  require(changes.size() <= DOCUMENTS_PER_CALL_MAX);
  std::set<Bytes> names;
  size_t total_bytes = 0;
  for (const DocumentChange& change : changes) {
    require_name(change.name);
    require(names.insert(change.name).second);
    require(change.operation >= PUT_DOCUMENT && change.operation <= CHECK_DOCUMENT);
    require(!change.if_absent || change.operation != UPDATE_DOCUMENT);
    require(is_valid_time(change.expire_ms.value_or(0)));
    require(is_valid_time(change.due_ms.value_or(0)));
    require(change.content.size() <= DOCUMENT_MAX_BYTES);
    total_bytes += change.content.size();
  }
  require(total_bytes <= DOCUMENTS_PER_CALL_MAX_BYTES);
}

inline bool meets_precondition(const AccountChange& account, const DocumentChange& change,
                               const optional<DocumentRecord>& stored) {
  bool is_expired = stored && stored->expire_ms && stored->expire_ms <= account.now_ms;
  if (!stored || is_expired) {
    bool needs_document = change.operation == UPDATE_DOCUMENT || change.operation == CHECK_DOCUMENT;
    return !change.if_object && (change.if_absent || !needs_document);
  }
  if (change.if_absent) return false;
  const optional<AccountState>& expected = change.if_object;
  return !expected || (expected->restore_epoch == account.record.restore_epoch &&
                       expected->creation_index == account.record.creation_index &&
                       expected->modseq == stored->modseq);
}

// The documents of an account, opened for modification by one command.
class DocumentRows {
 public:
  explicit DocumentRows(AccountChange& account)
      : account_(account), txn_(account.txn), prefix_(account.prefix) {
    auto summary = parse_message<DocumentSummaryRecord>(txn_.get(keys::document_summary(prefix_)));
    txn_.expect(summary.purge_due_ms >= 0);
    purge_due_ms_ = summary.purge_due_ms;
    next_purge_ms_ = summary.purge_due_ms;
    for (const CollectionTotals& totals : summary.collections) collections_[totals.name] = totals;
  }

  // Returns the record of a document, even if it has expired.
  optional<DocumentRecord> read(Bytes name) {
    Bytes stored = txn_.get(keys::document(prefix_, name));
    if (stored.empty()) return {};
    auto record = parse_message<DocumentRecord>(stored);
    require(is_valid_time(record.expire_ms) && is_valid_time(record.due_ms));
    require(record.size_bytes <= DOCUMENT_MAX_BYTES);
    return record;
  }

  // Replaces the stored record `old`. Without `content`, the document keeps its content.
  void write(Bytes name, const optional<DocumentRecord>& old, DocumentRecord record,
             optional<Bytes> content) {
    CollectionTotals& totals = edit_totals(name);
    if (old) {
      txn_.add(totals.size_bytes, -int64_t(old->size_bytes));
      delete_index_entries(name, *old);
    } else {
      txn_.add(totals.documents, 1);
    }
    txn_.add(totals.size_bytes, record.size_bytes);
    txn_.put(keys::document(prefix_, name), record);
    if (content) txn_.put_bytes(keys::document_content(prefix_, name), *content);
    for (const Key& key : list_index_keys(name, record)) txn_.put_bytes(key, "");
    if (record.expire_ms) schedule_purge(record.expire_ms);
    account_.record_document_change(name, old ? UPDATED : CREATED);
  }

  void remove(Bytes name, const DocumentRecord& old) {
    CollectionTotals& totals = edit_totals(name);
    txn_.add(totals.documents, -1);
    txn_.add(totals.size_bytes, -int64_t(old.size_bytes));
    txn_.remove(keys::document(prefix_, name));
    txn_.remove(keys::document_content(prefix_, name));
    delete_index_entries(name, old);
    account_.record_document_change(name, DESTROYED);
  }

  // Checks the limits, writes the summary row and updates the queued purge task.
  void close() {
    vector<CollectionTotals> collections;
    for (const auto& [name, totals] : collections_) {
      if (!totals.documents) continue;
      txn_.expect(totals.documents <= DOCUMENTS_PER_COLLECTION_MAX);
      txn_.expect(totals.size_bytes <= COLLECTION_MAX_BYTES);
      collections.push_back(totals);
    }
    // Only Python knows which collections do not count towards this limit.
    txn_.expect(collections.size() <= COLLECTIONS_PER_ACCOUNT_MAX);
    if (!is_modified_) return;
    int64_t due_ms = collections.empty() ? 0 : next_purge_ms_;
    if (due_ms != purge_due_ms_) {
      if (purge_due_ms_) txn_.remove(keys::document_purge_task(purge_due_ms_, prefix_));
      if (due_ms) txn_.put_bytes(keys::document_purge_task(due_ms, prefix_), "");
    }
    Key key = keys::document_summary(prefix_);
    if (collections.empty())
      txn_.remove(key);
    else
      txn_.put(key, DocumentSummaryRecord{FORMAT, std::move(collections), account_.modseq, due_ms});
  }

 private:
  CollectionTotals& edit_totals(Bytes name) {
    Bytes collection = get_collection(name);
    CollectionTotals& totals = collections_[collection];
    totals.name = collection;
    totals.modseq = account_.modseq;
    is_modified_ = true;
    return totals;
  }

  vector<Key> list_index_keys(Bytes name, const DocumentRecord& record) const {
    vector<Key> index_keys;
    if (record.expire_ms)
      index_keys.push_back(keys::document_expiry(prefix_, record.expire_ms, name));
    if (record.due_ms)
      index_keys.push_back(keys::due_document(get_collection(name), record.due_ms, prefix_, name));
    return index_keys;
  }

  void delete_index_entries(Bytes name, const DocumentRecord& record) {
    for (const Key& key : list_index_keys(name, record)) txn_.remove(key);
  }

  // The time is rounded up, so that one command purges all documents that expire close together.
  void schedule_purge(int64_t expire_ms) {
    int64_t intervals = (expire_ms + DOCUMENT_PURGE_INTERVAL_MS - 1) / DOCUMENT_PURGE_INTERVAL_MS;
    int64_t due_ms = intervals * DOCUMENT_PURGE_INTERVAL_MS;
    if (!next_purge_ms_ || due_ms < next_purge_ms_) next_purge_ms_ = due_ms;
  }

  AccountChange& account_;
  Transaction& txn_;
  const Bytes prefix_;
  std::map<Bytes, CollectionTotals> collections_;
  int64_t purge_due_ms_;  // The time of the account's queued purge task, or 0 if it has none.
  int64_t next_purge_ms_;
  bool is_modified_ = false;
};

inline void apply_changes(AccountChange& account, const vector<DocumentChange>& changes) {
  if (changes.empty()) return;
  require_changes(changes);
  DocumentRows rows(account);
  for (const DocumentChange& change : changes) {
    optional<DocumentRecord> stored = rows.read(change.name);
    account.txn.expect(meets_precondition(account, change, stored));
    if (change.operation == PUT_DOCUMENT) {
      DocumentRecord record{FORMAT, account.modseq, change.content.size(), account.now_ms,
                            change.expire_ms.value_or(0), change.due_ms.value_or(0)};
      rows.write(change.name, stored, record, change.content);
    } else if (change.operation == UPDATE_DOCUMENT && stored) {
      DocumentRecord record = *stored;
      record.modseq = account.modseq;
      record.expire_ms = change.expire_ms.value_or(record.expire_ms);
      record.due_ms = change.due_ms.value_or(record.due_ms);
      rows.write(change.name, stored, record, {});
    } else if (change.operation == DELETE_DOCUMENT && stored) {
      rows.remove(change.name, *stored);
    }
    if (!change.submission_changes.empty()) account.record_submission_changes(change);
  }
  rows.close();
}

}  // namespace documents
