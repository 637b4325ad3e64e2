// The limits of mailstore/rules.py, under the same names. A test checks that the values agree.
#pragma once

#include "../bytes.h"

constexpr uint32_t FORMAT = 1;
constexpr size_t ACCOUNT_ID_MAX_BYTES = 255;
constexpr size_t KEYWORD_MAX_BYTES = 255;
constexpr size_t KEYWORDS_PER_MESSAGE_MAX = 128;
constexpr size_t TARGETS_PER_MESSAGE_MAX = 64;
constexpr size_t RECIPIENTS_PER_DELIVERY_MAX = 1'000;
constexpr size_t MESSAGES_PER_COMMAND_MAX = 1'000;
constexpr size_t UID_PAIRS_PER_COMMAND_MAX = 1'000;
constexpr size_t THREAD_KEYS_MAX = 32;
constexpr size_t REPLY_MAX_BYTES = 3'145'728;
constexpr int64_t REQUEST_ID_WINDOW_MS = 604'800'000;
constexpr int64_t REQUEST_ID_FUTURE_MS = 600'000;
constexpr int64_t REQUEST_BUCKET_MS = 3'600'000;
constexpr int64_t TIME_MAX_MS = 281'474'976'710'655;
constexpr uint64_t REQUESTS_PER_SHARD_MAX = 50'000'000;
constexpr uint64_t BODY_MAX_BYTES = 1'099'511'627'776;
constexpr size_t DOCUMENT_MAX_BYTES = 1'048'576;
constexpr size_t DOCUMENT_NAME_MAX_BYTES = 1'024;
constexpr size_t DOCUMENTS_PER_CALL_MAX = 512;
constexpr size_t DOCUMENTS_PER_CALL_MAX_BYTES = 3'145'728;
constexpr size_t COLLECTIONS_PER_ACCOUNT_MAX = 32;
constexpr size_t COLLECTION_NAME_MAX_BYTES = 128;
constexpr uint64_t COLLECTION_MAX_BYTES = 536'870'912;
constexpr uint64_t DOCUMENTS_PER_COLLECTION_MAX = 50'000;
constexpr int64_t DOCUMENT_PURGE_INTERVAL_MS = 60'000;
constexpr uint32_t INBOX = 1;
constexpr Bytes SEEN = "$seen";

// Falls back to Python unless the request id is a UUIDv7.
inline void require_request_id(Bytes request_id) {
  Cursor id{request_id};
  require(request_id.size() == 16 && id.peek(6) >> 4 == 7 && id.peek(8) >> 6 == 2);
}

// Falls back to Python unless the keywords are valid, in lower case, sorted and unique, as the RPC
// handlers propose them.
inline void require_keywords(const vector<Bytes>& keywords) {
  auto allowed = [](char32_t c) {
    return is_visible(c) && c == lower(c) && !is_in(c, "(){]%*\"\\");
  };
  require(keywords.size() <= KEYWORDS_PER_MESSAGE_MAX);
  Bytes previous;
  for (Bytes keyword : keywords) {
    require(previous < keyword && keyword.size() <= KEYWORD_MAX_BYTES && all(keyword, allowed));
    previous = keyword;
  }
}
