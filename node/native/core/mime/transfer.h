// Decodes a Content-Transfer-Encoding, like mime/transfer.py.
#pragma once

#include "fields.h"

namespace mime {

inline bool is_hex(char32_t c) { return is_digit(c) || (lower(c) >= 'a' && lower(c) <= 'f'); }
inline int hex_value(char32_t c) { return is_digit(c) ? c - '0' : lower(c) - 'a' + 10; }
inline bool skip_any_line_end(Cursor& from) { return skip_line_end(from) || from.skip("\r"); }

inline string from_quoted_printable(Bytes content) {
  string joined, plain;
  for (Cursor from{content}; joined += from.take_until("="), from.skip("=");) {
    Bytes blanks = from.take_while(is_blank);
    if (!skip_any_line_end(from)) (joined += '=') += blanks;
  }
  for (Cursor from{joined}; plain += from.take_until("="), from.skip("=") && !from.at_end();) {
    require(!is_in(from.peek(), "\r\n="));
    if (is_hex(from.peek()) && is_hex(from.peek(1))) {
      plain += char(hex_value(from.peek()) * 16 + hex_value(from.peek(1)));
      from.take(2);
    } else {
      plain += '=';
    }
  }
  return plain;
}

// Returns the value of a base64 character, or -1 if it is not in the alphabet.
inline int base64_value(char32_t c) {
  if (is_letter(c)) return c <= 'Z' ? c - 'A' : c - 'a' + 26;
  return is_digit(c) ? int(c - '0' + 52) : c == '+' ? 62 : c == '/' ? 63 : -1;
}

// Decodes a single block of base64. Only whitespace may precede it and only line endings follow it.
inline string from_base64(Bytes content) {
  constexpr size_t FULL_LINE_LETTERS = 16;
  Cursor from{content};
  from.take_while(is_space);
  string plain;
  uint32_t bits = 0, bit_count = 0;
  Bytes line;
  do {
    line = from.take_while([](char32_t c) { return base64_value(c) >= 0; });
    for (char letter : line) {
      bits = bits << 6 | base64_value(letter);
      bit_count += 6;
      if (bit_count >= 8) plain += char(bits >> (bit_count -= 8));
    }
  } while (line.size() >= FULL_LINE_LETTERS && skip_any_line_end(from));
  if (from.skip("=")) from.skip("=");
  while (skip_any_line_end(from)) plain += '\n';
  require(from.at_end());
  return plain;
}

inline string decode_transfer(Bytes content, Bytes encoding) {
  if (encoding == "base64") return from_base64(content);
  return encoding == "quoted-printable" ? from_quoted_printable(content) : string(content);
}

}  // namespace mime
