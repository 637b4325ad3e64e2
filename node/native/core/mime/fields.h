// Parses well-formed headers and their MIME fields, like mime/fields.py.
#pragma once

#include <array>

#include "../bytes.h"

namespace mime {

// These are lower than Python's limits, so the fast path never has to truncate anything.
constexpr size_t FAST_HEADER_BYTES = 64 * 1024, FAST_LINES = 2'000, FAST_VALUE_BYTES = 2'048;
constexpr int FAST_PARAMETERS = 16;

enum Field {
  FROM, SENDER, REPLY_TO, TO, CC, BCC, IN_REPLY_TO, REFERENCES, MESSAGE_ID, SUBJECT, DATE,
  CONTENT_TYPE, TRANSFER_ENCODING, DISPOSITION, CONTENT_ID, FIELD_COUNT
};
constexpr std::array<Bytes, FIELD_COUNT> FIELD_NAMES = {
    "from", "sender", "reply-to", "to", "cc", "bcc", "in-reply-to", "references", "message-id",
    "subject", "date", "content-type", "content-transfer-encoding", "content-disposition",
    "content-id"};

struct Header {
  std::array<vector<string>, FIELD_COUNT> values;  // The values are unfolded.
  Bytes body;

  bool has(Field field) const { return !values[field].empty(); }
};

inline bool skip_line_end(Cursor& from) { return from.skip("\r\n") || from.skip("\n"); }

inline Header read_header(Bytes part) {
  Header header;
  Cursor from{part};
  string* value = nullptr;  // The value of the current field, or null if it is not needed.
  bool is_crlf = false;
  for (size_t number = 0;; number++) {
    Bytes line = from.take(from.rest.find('\n'));
    from.take(1);
    bool has_cr = !line.empty() && line.back() == '\r';
    if (!number) is_crlf = has_cr;
    line.remove_suffix(has_cr);
    require(has_cr == is_crlf && line.find('\r') == NOT_FOUND && line.find('\0') == NOT_FOUND);
    require(number < FAST_LINES && part.size() - from.rest.size() < FAST_HEADER_BYTES);
    if (line.empty()) break;
    if (number && is_blank(line.front())) {
      if (value) *value += line;
      continue;
    }
    Cursor field{line};
    Cursor name{field.take_while([](char32_t c) { return is_visible(c) && c != ':'; })};
    require(field.skip(":"));
    value = nullptr;
    for (int each = 0; each < FIELD_COUNT; each++)
      if (name.rest.size() == FIELD_NAMES[each].size() && name.starts_with(FIELD_NAMES[each]))
        value = &header.values[each].emplace_back(field.rest);
  }
  header.body = from.rest;
  return header;
}

struct Value {
  string kind;  // The first token, in lower case.
  Bytes parameters;
};

inline Value split_value(const Header& header, Field field) {
  if (!header.has(field)) return {};
  Cursor from{header.values[field].front()};
  require(from.rest.size() <= FAST_VALUE_BYTES && all(from.rest, is_printable));
  Bytes kind = strip(from.take_until(";"), is_blank);
  require(kind.find_first_of("(\" \t") == NOT_FOUND);
  return {to_lower(kind), from.rest};
}

inline bool skip_equals(Cursor& from) {
  from.take_while(is_blank);
  if (!from.skip("=")) return false;
  from.take_while(is_blank);
  return true;
}

inline Bytes find_boundary(Bytes parameters) {
  Cursor from{parameters};
  for (int count = 0;; count++) {
    require(count < FAST_PARAMETERS && from.skip(";"));
    from.take_while(is_blank);
    Bytes name = from.take_until(" \t=;\"");
    require(!name.empty() && skip_equals(from));
    bool is_quoted = from.skip("\"");
    Bytes value = from.take_until(is_quoted ? "\"\\" : ";");
    require(!is_quoted || from.skip("\""));
    if (to_lower(name) != "boundary") continue;
    require(!value.empty() && !is_blank(value.back()));
    return value;
  }
}

inline Bytes find_charset(Bytes parameters) {
  Cursor from{parameters};
  if (!from.skip_past("charset")) return {};
  size_t start = parameters.size() - from.rest.size() - Bytes("charset").size();
  require(!is_word(parameters.at(start - 1)) && skip_equals(from));  // The text starts with ";".
  from.skip("\"");
  Bytes name = from.take_until(" \t;\"");
  require(!name.empty());
  return name;
}

inline bool has_file_name(Bytes parameters) {
  for (Cursor from{parameters}; from.skip_past(";");) {
    from.take_while(is_blank);
    from.skip("file");
    if (!from.skip("name")) continue;
    from.take_while([](char32_t c) { return is_digit(c) || c == '*'; });
    if (skip_equals(from)) return true;
  }
  return false;
}

}  // namespace mime
