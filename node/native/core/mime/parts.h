// Scans the parts of a message for its preview text and for attachments, like mime/preview.py.
#pragma once

#include <cstring>

#include "preview.h"

namespace mime {

constexpr int DELIMITERS_MAX = 1'000;
constexpr int LEVELS_MAX = 16;

// memmem takes linear time for any boundary that a sender may choose.
inline size_t index_of(Bytes text, Bytes part, size_t start) {
  Bytes rest = text.substr(start);
  const void* found = memmem(rest.data(), rest.size(), part.data(), part.size());
  return found ? static_cast<const char*>(found) - text.data() : NOT_FOUND;
}

inline vector<Bytes> parts_of(Bytes body, Bytes boundary) {
  string delimiter = "--" + string(boundary);
  vector<Bytes> parts;
  size_t first = NOT_FOUND, at = 0;
  for (int count = 0; (at = index_of(body, delimiter, at)) != NOT_FOUND; at += delimiter.size()) {
    require(++count < DELIMITERS_MAX);
    Cursor line{body.substr(at + delimiter.size())};
    bool is_last = line.skip("--");
    line.take_while(is_blank);
    if (!line.at_end() && !skip_any_line_end(line)) continue;
    if (at && !is_in(body.at(at - 1), "\r\n")) continue;
    if (first != NOT_FOUND) parts.push_back(body.substr(first, at - first));
    if (is_last) return parts;
    first = body.size() - line.rest.size();
  }
  if (first != NOT_FOUND) parts.push_back(body.substr(first));
  return parts;
}

inline void skip_text_parameters(Cursor& from) {
  for (Cursor ahead = from; ahead.skip(";"); from = ahead) {
    Bytes gap = ahead.take_while(is_space);
    if (!ahead.skip("charset=") && !ahead.skip("format=")) break;
    require(std::count(gap.begin(), gap.end(), '\n') < 2);
    if (ahead.take_while([](char32_t c) { return !is_space(c) && c != ';'; }).empty()) break;
  }
  from.take_while([](char32_t c) { return is_blank(c) || c == ';'; });
}

// Returns whether a text part without a file name is HTML, or nullopt for any other part.
inline optional<bool> bare_text_is_html(Bytes part) {
  Cursor from{part};
  bool is_html = false;
  do {
    if (from.skip("content-type:")) {
      from.take_while(is_space);
      is_html |= from.starts_with("text/html");
      if (!from.skip("text/html") && !from.skip("text/plain")) return {};
      skip_text_parameters(from);
      if (!skip_line_end(from)) return {};
    } else if (!from.skip("content-transfer-encoding:") || !from.skip_past("\n")) {
      return {};
    }
  } while (!skip_line_end(from));
  return is_html;
}

class Look {
 public:
  string preview, charset;
  bool attached = false;

  // Visits a part and its children. `parent_subtype` is the subtype of the enclosing multipart, or
  // empty for the message itself.
  void at(const Header& part, Bytes within = "", int level = 0) {
    Value type = split_value(part, CONTENT_TYPE);
    if (Cursor kind{type.kind}; kind.skip("multipart/")) {
      require(level < LEVELS_MAX && kind.rest != "digest");
      return at_parts(parts_of(part.body, boundary_of(type.parameters)), kind.rest, level + 1);
    }
    if (!contains(type.kind, "/")) type.kind = "text/plain";
    if (is_attachment(part, type, within)) {
      attached = true;
    } else if (is_in(type.kind, {"text/plain", "text/html", "text/enriched"})) {
      seen_text_ = true;
      seen_html_ |= type.kind == "text/html";
      Bytes named = charset_of(type.parameters);
      if (charset.empty()) charset = named;
      if (preview.empty()) preview = preview_of(part, named, type.kind != "text/plain");
    }
  }

 private:
  void at_parts(const vector<Bytes>& parts, Bytes within, int level) {
    require(!parts.empty());
    for (Bytes part : parts) {
      if (auto is_html = preview.empty() ? std::nullopt : bare_text_is_html(part)) {
        seen_html_ |= *is_html;
        continue;
      }
      at(read_header(part), within, level);
      if (!preview.empty() && (attached || has_no_files(within))) break;
    }
  }

  static bool has_no_files(Bytes within) { return is_in(within, {"encrypted", "report"}); }

  static bool is_signature_or_key(Bytes kind) {
    Cursor from{kind};
    if (!from.skip("application/")) return false;
    from.skip("x-");
    return is_in(from.rest, {"pgp-signature", "pgp-encrypted", "pkcs7-signature", "pkcs7-mime"});
  }

  bool is_attachment(const Header& part, const Value& type, Bytes within) const {
    Value disposition = split_value(part, DISPOSITION);
    Bytes main = Cursor{type.kind}.take_until("/");
    bool says_so = disposition.kind == "attachment", has_id = part.has(CONTENT_ID);
    bool has_name = names_file(type.parameters) || names_file(disposition.parameters);
    if (is_signature_or_key(type.kind) || has_no_files(within)) return false;
    if (within == "related" && is_in(main, {"image", "text", "font"})) return says_so && !has_id;
    if (is_in(type.kind, {"text/plain", "text/html"}))
      return says_so || (seen_text_ && within != "alternative" && has_name);
    if (is_in(main, {"text", "message"}))
      return says_so || (within.empty() ? has_name : within != "alternative");
    return !(main == "image" && disposition.kind == "inline" && has_id && seen_html_);
  }

  bool seen_text_ = false, seen_html_ = false;
};

}  // namespace mime
