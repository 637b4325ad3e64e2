// Decodes well-formed RFC 2047 encoded words in UTF-8 or Latin-1, like mime/encoded_words.py.
#pragma once

#include "charsets.h"
#include "transfer.h"

namespace mime {

// Decodes one encoded word. The cursor must be just after its "=?".
inline Text read_encoded_word(Cursor& from) {
  bool is_utf8 = from.skip("utf-8?");
  require(is_utf8 || from.skip("iso-8859-1?") || from.skip("windows-1252?"));
  bool is_base64 = from.skip("b?");
  require(is_base64 || from.skip("q?"));
  string content(from.take_until("? \t"));
  require(from.skip("?=") && !is_hex(from.peek()) && !from.starts_with("?"));
  if (!is_base64) std::replace(content.begin(), content.end(), '_', ' ');
  content = is_base64 ? from_base64(content) : from_quoted_printable(content);
  Text text = is_utf8 ? from_utf8(content) : from_cp1252(content);
  require(all(text, [](char32_t c) { return c >= ' ' && c != 0xfeff && c != REPLACEMENT; }));
  return text;
}

// Decodes the encoded words in a printable ASCII value. Returns nullopt if one is unsupported.
inline optional<string> decode_words(Bytes value) try {
  string text;
  for (Cursor from{value};;) {
    Bytes gap = from.take(std::min(from.rest.find("=?"), from.rest.size()));
    if (!from.skip("=?")) return text += gap;
    require(!contains(gap, "?"));
    bool is_between_words = gap.data() != value.data() && all(gap, is_blank);
    if (!is_between_words) text += gap;
    for (char32_t c : read_encoded_word(from)) append_utf8(text, c);
  }
} catch (Unsupported) {
  return {};
}

}  // namespace mime
