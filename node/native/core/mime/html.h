// The first lines of HTML as they are read (_of_html in services/mime/preview.py).
#pragma once

#include "charsets.h"

namespace mime {

constexpr int TOKENS_MAX = 5'000;
constexpr size_t ENOUGH_CHARS = 384;

// Behind its &. Python has the whole table of names.
inline char32_t entity(TextCursor& from) {
  constexpr std::pair<Bytes, char32_t> NAMED[] = {
      {"nbsp", 0xa0}, {"amp", '&'},   {"lt", '<'},      {"gt", '>'},      {"quot", '"'},
      {"copy", 0xa9}, {"shy", 0xad},  {"zwnj", 0x200c}, {"rsquo", 0x2019}};
  if (from.at_end() || is_in(from.peek(), " \t\n")) return '&';
  bool is_number = from.skip("#");
  TextView letters = from.take_while(is_number ? is_digit : is_letter);
  require(!letters.empty() && letters.size() <= 5 && from.skip(";"));
  string name(letters.begin(), letters.end());
  if (is_number) {
    char32_t c = std::stoi(name);
    require(is_printable(c) || (c >= 0xa0 && c < 0xd800));
    return c;
  }
  for (auto [known, c] : NAMED)
    if (name == known) return c;
  throw Unusual();
}

inline Text unescaped(TextView escaped) {
  Text text;
  for (TextCursor from{escaped}; text += from.take_until("&"), from.skip("&");)
    text += entity(from);
  return text;
}

// Unicode has more letters, and more cases of some, than are known here.
inline string tag_name(TextCursor from) {
  string name = from.skip("o:") ? "o:" : "";
  for (char32_t c : from.take_while(is_word)) name += char(lower(c));
  require(from.peek() < 0x80);
  return name;
}

inline void skip_rest_of_tag(TextCursor& from) {
  from.take_until("<>");
  from.skip(">");
}

// A > in a value ends no tag.
inline void skip_tag(TextCursor& from) {
  for (TextCursor ahead = from; ahead.take_until("<>\""), ahead.skip("\""); from = ahead) {
    ahead.take_until("\"<");
    if (!ahead.skip("\"")) break;
  }
  skip_rest_of_tag(from);
}

// Behind a <: a comment, a style, a script or the like, if one begins.
inline bool skip_unread(TextCursor& from) {
  if (from.skip("!--")) return from.skip_past("-->"), true;
  string name = tag_name(from);
  if (!is_in(name, {"style", "script", "title", "xml"})) return false;
  char32_t next = from.peek(name.size());
  if (next != '>' && (!is_white(next) || from.peek(name.size() + 1) == '/')) return false;
  while (from.skip_past("</") && !Cursor{tag_name(from)}.sees(name)) continue;
  skip_rest_of_tag(from);
  return true;
}

inline bool parts_no_words(Bytes tag) {
  return is_in(tag, {"a",    "abbr", "b",     "bdi",  "bdo",    "big",    "cite", "code",
                     "del",  "em",   "font",  "i",    "ins",    "kbd",    "mark", "nobr",
                     "q",    "s",    "small", "samp", "strike", "strong", "span", "sub",
                     "sup",  "tt",   "u",     "var",  "wbr",    "o:p"});
}

inline Text lines_of_html(TextView markup) {
  size_t start = 0, size = 0, depth = 0;  // depth: of quotes
  for (size_t body : {markup.find(U"<body"), markup.find(U"<BODY")})
    if (body != NOT_FOUND) start = std::max(start, body);
  TextCursor from{markup.substr(start)};
  Text text;
  auto add_words = [&](TextView words) {
    std::replace_copy(words.begin(), words.end(), back_inserter(text), U'\n', U' ');
    size += depth ? 0 : stripped(words, is_white).size();
  };
  for (int token = 0; token < TOKENS_MAX && !from.at_end() && size <= ENOUGH_CHARS; token++) {
    if (!from.skip("<")) {
      add_words(from.take_until("<"));
      continue;
    }
    if (skip_unread(from)) continue;
    bool closes = from.skip("/");
    string name = tag_name(from);
    if (name == "blockquote") {
      skip_rest_of_tag(from);
      depth = closes ? depth - (depth > 0) : depth + 1;
      text += depth ? U"\n>" : U"\n";
    } else if (closes || is_letter(from.peek()) || is_in(from.peek(), "!?")) {
      skip_tag(from);
      if (parts_no_words(name)) continue;
      from.take_while(is_white);
      text += depth ? U"\n>" : U"\n";
    } else {
      add_words(U"<");
    }
  }
  return unescaped(text);
}

}  // namespace mime
