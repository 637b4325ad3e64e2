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

inline vector<Bytes> split_parts(Bytes body, Bytes boundary) {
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

// Returns whether the first part of a multipart/related is certainly its body.
inline bool begins_with_root(const vector<Bytes>& parts, const Value& type) {
  if (parts.empty() || contains(to_lower(type.parameters), "start")) return false;
  string kind = split_value(read_header(parts.front()), CONTENT_TYPE).kind;
  return is_in(kind, {"text/html", "text/plain"}) || Cursor{kind}.starts_with("multipart/");
}

class BodyScanner {
 public:
  string preview, charset;
  bool attached = false;

  // Visits a part and its children. `parent_subtype` is the subtype of the enclosing multipart, or
  // empty for the message itself.
  void visit(const Header& part, Bytes parent_subtype = "", int level = 0) {
    Value type = split_value(part, CONTENT_TYPE);
    if (Cursor kind{type.kind}; kind.skip("multipart/")) {
      require(level < LEVELS_MAX && kind.rest != "digest");
      vector<Bytes> parts = split_parts(part.body, find_boundary(type.parameters));
      if (kind.rest == "related") require(begins_with_root(parts, type));
      return visit_parts(parts, kind.rest, level + 1);
    }
    if (!contains(type.kind, "/")) type.kind = "text/plain";
    if (is_attachment(part, type, parent_subtype)) {
      attached = true;
    } else if (is_in(type.kind, {"text/plain", "text/html", "text/enriched"})) {
      seen_text_ = true;
      seen_html_ |= type.kind == "text/html";
      require(!preview.empty() || !contains(to_lower(type.parameters), "delsp"));
      Bytes named = find_charset(type.parameters);
      if (charset.empty()) charset = named;
      if (preview.empty()) preview = build_preview(part, named, type.kind != "text/plain");
    }
  }

 private:
  void visit_parts(const vector<Bytes>& parts, Bytes parent_subtype, int level) {
    require(!parts.empty());
    for (Bytes part : parts) {
      if (auto is_html = preview.empty() ? std::nullopt : bare_text_is_html(part)) {
        seen_html_ |= *is_html;
        continue;
      }
      visit(read_header(part), parent_subtype, level);
      if (!preview.empty() && (attached || has_no_files(parent_subtype))) break;
    }
  }

  static bool has_no_files(Bytes subtype) { return is_in(subtype, {"encrypted", "report"}); }

  static bool is_signature_or_key(Bytes kind) {
    Cursor from{kind};
    if (!from.skip("application/")) return false;
    from.skip("x-");
    require(from.rest != "pkcs7-mime");
    return is_in(from.rest, {"pgp-signature", "pgp-encrypted", "pkcs7-signature"});
  }

  bool is_attachment(const Header& part, const Value& type, Bytes parent_subtype) const {
    Value disposition = split_value(part, DISPOSITION);
    Bytes main = Cursor{type.kind}.take_until("/");
    bool is_attached = disposition.kind == "attachment", has_id = part.has(CONTENT_ID);
    bool has_name = has_file_name(type.parameters) || has_file_name(disposition.parameters);
    if (is_signature_or_key(type.kind) || has_no_files(parent_subtype)) return false;
    if (parent_subtype == "related" && is_in(main, {"image", "text", "font"}))
      return is_attached && !has_id;
    if (is_in(type.kind, {"text/plain", "text/html"}))
      return is_attached || (seen_text_ && parent_subtype != "alternative" && has_name);
    if (is_in(main, {"text", "message"}))
      return is_attached || (parent_subtype.empty() ? has_name : parent_subtype != "alternative");
    return !(main == "image" && disposition.kind == "inline" && has_id && seen_html_);
  }

  bool seen_text_ = false, seen_html_ = false;
};

}  // namespace mime
