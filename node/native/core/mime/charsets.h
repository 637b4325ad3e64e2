// Decodes text in UTF-8, Latin-1 and ASCII, like mime/charsets.py. Python handles other charsets.
#pragma once

#include "../bytes.h"

namespace mime {

using Text = std::u32string;
using TextView = std::u32string_view;
using TextCursor = BasicCursor<TextView>;

constexpr char32_t REPLACEMENT = 0xfffd;

// Returns the same result as Python's str.isspace().
inline bool is_whitespace(char32_t c) {
  if (c < 0x85) return c <= ' ' && (is_space(c) || c >= 0x1c);
  constexpr TextView OTHERS = U"\x85\xa0\x1680\x2028\x2029\x202f\x205f\x3000";
  return (c >= 0x2000 && c <= 0x200a) || OTHERS.find(c) != NOT_FOUND;
}

inline Text from_cp1252(Bytes content) {
  constexpr TextView FROM_0X80 = U"€\xfffd‚ƒ„…†‡ˆ‰Š‹Œ\xfffdŽ\xfffd\xfffd‘’“”•–—˜™š›œ\xfffdžŸ";
  Text text(content.size(), 0);
  std::transform(content.begin(), content.end(), text.begin(), [&](uint8_t byte) {
    return byte >= 0x80 && byte < 0xa0 ? FROM_0X80[byte - 0x80] : char32_t(byte);
  });
  return text;
}

// Decodes the next UTF-8 character. The longest prefix of an invalid sequence that could have
// started a character becomes one REPLACEMENT (Unicode, table 3-7).
inline char32_t read_utf8_char(Cursor& from) {
  char32_t first = from.next();
  if (first < 0x80) return first;
  if (first < 0xc2 || first > 0xf4) return REPLACEMENT;
  int more = first < 0xe0 ? 1 : first < 0xf0 ? 2 : 3;
  char32_t low = first == 0xe0 ? 0xa0 : first == 0xf0 ? 0x90 : 0x80;
  char32_t high = first == 0xed ? 0x9f : first == 0xf4 ? 0x8f : 0xbf;
  char32_t c = first & 0x3f >> more;
  for (; more; more--, low = 0x80, high = 0xbf) {
    if (from.peek() < low || from.peek() > high) return REPLACEMENT;
    c = c << 6 | (from.next() & 0x3f);
  }
  return c;
}

inline Text from_utf8(Bytes content) {
  Text text;
  for (Cursor from{content}; !from.at_end();) text += read_utf8_char(from);
  return text;
}

inline void append_utf8(string& out, char32_t c) {
  int more = c < 0x80 ? 0 : c < 0x800 ? 1 : c < 0x10000 ? 2 : 3;
  out += char(more ? 0xff80 >> more | c >> 6 * more : c);
  while (more--) out += char(0x80 | (c >> 6 * more & 0x3f));
}

inline Text decode_text(Bytes content, Bytes charset) {
  string name = to_lower(charset);
  if (is_in(name, {"iso-8859-1", "windows-1252"})) return from_cp1252(content);
  bool is_utf8 = is_in(name, {"", "utf-8", "us-ascii"});
  if (all(content, [](uint8_t byte) { return byte < 0x80; })) {
    require(is_utf8 || is_in(name, {"iso-8859-2", "iso-8859-15", "windows-1250", "windows-1251"}));
    return from_cp1252(content);
  }
  require(is_utf8);
  Text text = from_utf8(content);
  bool none_was_utf8 =
      all(text, [](char32_t c) { return c < 0x80 || (c >= 0xfffd && c <= 0xffff); });
  return none_was_utf8 && text.find(REPLACEMENT) != NOT_FOUND ? from_cp1252(content) : text;
}

}  // namespace mime
