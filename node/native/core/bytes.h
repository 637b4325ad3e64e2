// Byte string helpers, a bounds-checked cursor, and the exception that falls back to Python.
#pragma once

#include <algorithm>
#include <cstdint>
#include <initializer_list>
#include <optional>
#include <string>
#include <string_view>
#include <vector>

using std::optional, std::string, std::vector;
using Bytes = std::string_view;
constexpr size_t NOT_FOUND = Bytes::npos;

// Thrown when the fast path does not support the input. The caller then uses the Python
// implementation, which is the reference.
struct Unsupported {};

inline void require(bool is_supported) {
  if (!is_supported) throw Unsupported();
}

// Returns the value of up to nine digits. With std::stoi, a library that is built on Debian 13 would
// need a symbol that the glibc of Debian 12 lacks.
inline int parse_digits(std::string_view digits) {
  int value = 0;
  for (char digit : digits) value = value * 10 + (digit - '0');
  return value;
}

// ASCII character classes that do not depend on the locale.
inline bool is_digit(char32_t c) { return c >= '0' && c <= '9'; }
inline bool is_letter(char32_t c) { return (c | 32) >= 'a' && (c | 32) <= 'z'; }
inline bool is_word(char32_t c) { return is_letter(c) || is_digit(c) || c == '_'; }
inline bool is_blank(char32_t c) { return c == ' ' || c == '\t'; }
inline bool is_space(char32_t c) { return c == ' ' || (c >= '\t' && c <= '\r'); }
inline bool is_visible(char32_t c) { return c > ' ' && c <= '~'; }
inline bool is_printable(char32_t c) { return is_visible(c) || is_blank(c); }
inline char32_t lower(char32_t c) { return c >= 'A' && c <= 'Z' ? c + 32 : c; }

inline bool is_in(char32_t c, Bytes set) {
  for (unsigned char each : set)
    if (each == c) return true;
  return false;
}

inline bool is_in(Bytes word, std::initializer_list<Bytes> set) {
  return std::find(set.begin(), set.end(), word) != set.end();
}

inline bool contains(Bytes text, Bytes part) { return text.find(part) != NOT_FOUND; }

template <class Items, class Test>
bool all(const Items& items, Test test) {
  return std::all_of(items.begin(), items.end(), test);
}

template <class Item>
bool has(const vector<Item>& items, const Item& item) {
  return std::find(items.begin(), items.end(), item) != items.end();
}

inline string to_lower(Bytes text) {
  string result(text);
  for (char& c : result) c = char(lower(c));
  return result;
}

template <class View, class Test>
View strip(View text, Test should_strip) {
  while (!text.empty() && should_strip(text.front())) text.remove_prefix(1);
  while (!text.empty() && should_strip(text.back())) text.remove_suffix(1);
  return text;
}

// A bounds-checked reader of bytes or characters. All parsers read their input through it.
template <class View>
struct BasicCursor {
  View rest;

  bool at_end() const { return rest.empty(); }

  // Returns the character at the given distance without consuming it, or 0 past the end.
  char32_t peek(size_t ahead = 0) const {
    return ahead < rest.size() ? std::make_unsigned_t<typename View::value_type>(rest[ahead]) : 0;
  }

  View take(uint64_t count) {
    require(count <= rest.size());
    View taken = rest.substr(0, count);
    rest.remove_prefix(count);
    return taken;
  }

  char32_t next() {
    char32_t c = peek();
    take(1);
    return c;
  }

  template <class Test>
  View take_while(Test test) {
    size_t count = 0;
    while (count < rest.size() && test(peek(count))) count++;
    return take(count);
  }

  View take_until(Bytes stops) {
    return take_while([stops](char32_t c) { return !is_in(c, stops); });
  }

  // Returns whether the input continues with `word`, ignoring case. `word` must be in lower case.
  bool starts_with(Bytes word) const {
    for (size_t at = 0; at < word.size(); at++)
      if (lower(peek(at)) != uint8_t(word[at])) return false;
    return true;
  }

  bool skip(Bytes word) {
    if (!starts_with(word)) return false;
    take(word.size());
    return true;
  }

  // Skips past the next occurrence of `word`, or to the end. Returns whether the word was found.
  bool skip_past(Bytes word) {
    for (; !at_end(); take(1))
      if (skip(word)) return true;
    return false;
  }
};

using Cursor = BasicCursor<Bytes>;
