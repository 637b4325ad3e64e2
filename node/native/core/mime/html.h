// Converts the beginning of an HTML document to plain text, like mime/preview.py.
#pragma once

#include "charsets.h"

namespace mime {

constexpr int TOKENS_MAX = 5'000;
constexpr size_t ENOUGH_CHARS = 384;
constexpr TextView ZERO_WIDTH = U"\xad\x34f\x200b\x200c\x200d\x2060\xfeff";

inline bool is_padding(char32_t c) {
  return is_whitespace(c) || (c >= 0x80 && ZERO_WIDTH.find(c) != NOT_FOUND);
}

// Decodes a character reference after its "&". Uncommon names are left to Python.
inline char32_t read_entity(TextCursor& from) {
  constexpr std::pair<Bytes, char32_t> NAMED[] = {
      {"nbsp", 0xa0}, {"amp", '&'},   {"lt", '<'},      {"gt", '>'},      {"quot", '"'},
      {"copy", 0xa9}, {"shy", 0xad},  {"zwnj", 0x200c}, {"rsquo", 0x2019}};
  if (from.at_end() || is_in(from.peek(), " \t\n")) return '&';
  bool is_number = from.skip("#");
  TextView letters = from.take_while(is_number ? is_digit : is_letter);
  require(!letters.empty() && letters.size() <= 5 && from.skip(";"));
  string name(letters.begin(), letters.end());
  if (is_number) {
    char32_t c = parse_digits(name);
    require(is_printable(c) || (c >= 0xa0 && c < 0xd800));
    return c;
  }
  for (auto [known, c] : NAMED)
    if (name == known) return c;
  throw Unsupported();
}

inline Text unescape(TextView escaped) {
  Text text;
  for (TextCursor from{escaped}; text += from.take_until("&"), from.skip("&");)
    text += read_entity(from);
  return text;
}

// Returns a tag name in lower case. Names with non-ASCII letters are left to Python, which knows
// their case mappings.
inline string peek_tag_name(TextCursor from) {
  string name = from.skip("o:") ? "o:" : "";
  for (char32_t c : from.take_while(is_word)) name += char(lower(c));
  require(from.peek() < 0x80);
  return name;
}

inline void skip_rest_of_tag(TextCursor& from) {
  from.take_until("<>");
  from.skip(">");
}

// Skips to the end of a tag. A ">" in a quoted value does not end it.
inline void skip_tag(TextCursor& from) {
  for (TextCursor ahead = from; ahead.take_until("<>\""), ahead.skip("\""); from = ahead) {
    ahead.take_until("\"<");
    if (!ahead.skip("\"")) break;
  }
  skip_rest_of_tag(from);
}

// Skips a comment or an invisible element such as a style or script, if one starts at the cursor.
// The cursor must be just after a "<". Returns whether anything was skipped.
inline bool skip_invisible(TextCursor& from) {
  if (from.skip("!--")) return from.skip_past("-->"), true;
  string name = peek_tag_name(from);
  if (!is_in(name, {"style", "script", "title", "xml"})) return false;
  char32_t next = from.peek(name.size());
  if (next != '>' && (!is_whitespace(next) || from.peek(name.size() + 1) == '/')) return false;
  while (from.skip_past("</") && !Cursor{peek_tag_name(from)}.starts_with(name)) continue;
  skip_rest_of_tag(from);
  return true;
}

inline bool is_inline_tag(Bytes tag) {
  return is_in(tag, {"a",    "abbr", "b",     "bdi",  "bdo",    "big",    "cite", "code",
                     "del",  "em",   "font",  "i",    "ins",    "kbd",    "mark", "nobr",
                     "q",    "s",    "small", "samp", "strike", "strong", "span", "sub",
                     "sup",  "tt",   "u",     "var",  "wbr",    "o:p"});
}

inline Text html_to_text(TextView markup) {
  size_t start = 0, size = 0, depth = 0;  // depth is the nesting depth of blockquotes.
  for (size_t body : {markup.find(U"<body"), markup.find(U"<BODY")})
    if (body != NOT_FOUND) start = std::max(start, body);
  TextCursor from{markup.substr(start)};
  Text text;
  auto add_words = [&](TextView words) {
    std::replace_copy(words.begin(), words.end(), back_inserter(text), U'\n', U' ');
    if (!depth) size += strip(TextView(unescape(words)), is_padding).size();
  };
  for (int token = 0; token < TOKENS_MAX && !from.at_end() && size <= ENOUGH_CHARS; token++) {
    if (!from.skip("<")) {
      add_words(from.take_until("<"));
      continue;
    }
    if (skip_invisible(from)) continue;
    bool closes = from.skip("/");
    string name = peek_tag_name(from);
    if (name == "blockquote") {
      skip_rest_of_tag(from);
      depth = closes ? depth - (depth > 0) : depth + 1;
      text += depth ? U"\n>" : U"\n";
    } else if (closes || is_letter(from.peek()) || is_in(from.peek(), "!?")) {
      skip_tag(from);
      if (is_inline_tag(name)) continue;
      from.take_while(is_whitespace);
      text += depth ? U"\n>" : U"\n";
    } else {
      add_words(U"<");
    }
  }
  return unescape(text);
}

}  // namespace mime
