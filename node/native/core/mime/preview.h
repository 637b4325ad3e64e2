// Builds a preview from the beginning of a text without its quoted lines, like mime/preview.py.
#pragma once

#include "html.h"
#include "transfer.h"

namespace mime {

constexpr size_t PREVIEW_MAX_CHARS = 256;
constexpr size_t ENOUGH_BEFORE_QUOTE_CHARS = 20;

inline bool has_digit(TextView line) {
  if (std::any_of(line.begin(), line.end(), is_digit)) return true;
  // No script in these ranges has digits of its own.
  require(all(line, [](char32_t c) { return c < 0x660 || (c >= 0x2000 && c < 0xa000); }));
  return false;
}

inline void drop_attribution(vector<TextView>& kept) {
  if (kept.empty() || kept.back().back() != ':') return;
  if (has_digit(kept.back()))
    kept.pop_back();
  else if (kept.size() > 1 && has_digit(kept[kept.size() - 2]))
    kept.resize(kept.size() - 2);
}

// Appends the unquoted lines of a text to `kept`, and returns whether they suffice for a preview.
inline bool keep_unquoted(TextView text, vector<TextView>& kept) {
  Bytes line_end = text.find('\n') != NOT_FOUND ? "\n" : "\r";
  size_t size = 0;
  bool in_quote = false;
  for (TextCursor from{text}; !from.at_end(); from.skip(line_end)) {
    TextCursor line{from.take_until(line_end)};
    if (line.starts_with(">")) {
      if (in_quote) continue;
      drop_attribution(kept);
      if (!kept.empty() && size > ENOUGH_BEFORE_QUOTE_CHARS) return true;
      in_quote = true;
    } else if (line.starts_with("-----") || line.starts_with("_____")) {
      if (size) return true;
    } else if (TextView words = strip(line.rest, is_padding); !words.empty()) {
      in_quote = false;
      kept.push_back(words);
      size += words.size();
      if (size > ENOUGH_CHARS) return true;
    }
  }
  return false;
}

inline string shorten(const vector<TextView>& lines) {
  string preview;
  size_t count = 0;
  auto add = [&](char32_t c) {
    if (count++ < PREVIEW_MAX_CHARS) append_utf8(preview, c);
  };
  for (TextView line : lines) {
    bool begins_word = true;
    for (char32_t c : line) {
      if (is_whitespace(c)) {
        begins_word = true;
      } else if (c && !is_padding(c)) {
        if (begins_word && count) add(' ');
        add(c);
        begins_word = false;
      }
    }
  }
  return preview;
}

inline string build_preview(const Header& part, Bytes charset, bool is_html) {
  string encoding = split_value(part, TRANSFER_ENCODING).kind;
  Text text;
  vector<TextView> kept;
  for (size_t kib : {is_html ? 8 : 2, is_html ? 64 : 16}) {
    string content = decode_transfer(part.body.substr(0, kib * 1024), encoding);
    require(!is_html || !charset.empty() || !Cursor{content}.skip_past("charset="));
    kept.clear();
    text = decode_text(content, charset);
    if (is_html) text = html_to_text(text);
    if (keep_unquoted(text, kept) || kib * 1024 >= part.body.size()) break;
  }
  if (!kept.empty()) return shorten(kept);
  std::replace(text.begin(), text.end(), U'>', U' ');  // The text is only a quote.
  return shorten({text});
}

}  // namespace mime
