// Parses and serializes protobuf messages as plain structs that declare their fields with FIELDS.
//
// The parser accepts only known fields in ascending order, as protobuf itself writes them. A field
// that is added to a .proto file but not to its struct therefore causes a fallback to Python, and
// is never ignored.
#pragma once

#include <limits>
#include <type_traits>

#include "bytes.h"

// A repeated numeric field in packed encoding.
template <class Number>
struct Packed : vector<Number> {};

inline void append_varint(string& out, uint64_t number) {
  for (; number > 0x7f; number >>= 7) out += char(number | 0x80);
  out += char(number);
}

template <class Number>
Number read_varint(Cursor& from) {
  uint64_t number = 0;
  for (int shift = 0;; shift += 7) {
    uint64_t byte = from.next();
    require((shift < 63 || byte == 1) && (byte || !shift));
    number |= (byte & 0x7f) << shift;
    if (byte < 0x80) break;
  }
  if constexpr (sizeof(Number) < 8) require(number <= std::numeric_limits<Number>::max());
  return Number(number);
}

template <class Value>
constexpr uint32_t tag_of(uint32_t field) {
  return field << 3 | (std::is_integral_v<Value> ? 0 : 2);
}

class Parser {
 public:
  template <class Message>
  static void parse(Bytes bytes, Message& message) {
    Parser parser(bytes);
    message.fields(parser);
    require(!parser.tag_);
  }

  template <class Value>
  Parser& operator()(uint32_t field, Value& value) {
    if (tag_ == tag_of<Value>(field)) read(value);
    return *this;
  }

  template <class Value>
  Parser& operator()(uint32_t field, optional<Value>& value) {
    if (tag_ == tag_of<Value>(field)) read(value.emplace());
    return *this;
  }

  template <class Value>
  Parser& operator()(uint32_t field, vector<Value>& values) {
    while (tag_ == tag_of<Value>(field)) read(values.emplace_back());
    return *this;
  }

 private:
  explicit Parser(Bytes bytes) : from_{bytes} { next_tag(); }

  static void parse(Bytes bytes, Bytes& value) { value = bytes; }

  template <class Number>
  static void parse(Bytes bytes, Packed<Number>& numbers) {
    for (Cursor from{bytes}; !from.at_end();) numbers.push_back(read_varint<Number>(from));
  }

  template <class Value>
  void read(Value& value) {
    if constexpr (std::is_integral_v<Value>)
      value = read_varint<Value>(from_);
    else
      parse(from_.take(read_varint<uint32_t>(from_)), value);
    next_tag();
  }

  void next_tag() {
    tag_ = 0;
    if (from_.at_end()) return;
    tag_ = read_varint<uint32_t>(from_);
    require(tag_);
  }

  Cursor from_;
  uint32_t tag_;  // The tag of the next field, or 0 at the end of the message.
};

class Writer {
 public:
  string out;

  // Omits zeros and empty strings, but writes a nested message even if it is empty.
  template <class Value>
  Writer& operator()(uint32_t field, Value& value) {
    if constexpr (std::is_integral_v<Value> || std::is_convertible_v<Value, Bytes>)
      if (value == Value()) return *this;
    return write(field, value);
  }

  template <class Value>
  Writer& operator()(uint32_t field, optional<Value>& value) {
    return value ? write(field, *value) : *this;
  }

  template <class Value>
  Writer& operator()(uint32_t field, vector<Value>& values) {
    for (Value& value : values) write(field, value);
    return *this;
  }

  template <class Number>
  Writer& operator()(uint32_t field, Packed<Number>& numbers) {
    string packed;
    for (Number number : numbers) append_varint(packed, number);
    return (*this)(field, packed);
  }

 private:
  template <class Value>
  Writer& write(uint32_t field, Value& value) {
    append_varint(out, tag_of<Value>(field));
    if constexpr (std::is_integral_v<Value>) {
      append_varint(out, uint64_t(value));
    } else if constexpr (std::is_convertible_v<Value, Bytes>) {
      append_varint(out, value.size());
      out += value;
    } else {
      size_t start = out.size();
      value.fields(*this);
      string length;
      append_varint(length, out.size() - start);
      out.insert(start, length);
    }
    return *this;
  }
};

// Parses a message. Its Bytes fields point into `bytes`, which must outlive the result.
template <class Message>
Message parse_message(Bytes bytes) {
  Message message{};
  Parser::parse(bytes, message);
  return message;
}

template <class Message>
string serialize_message(Message&& message, size_t expected_bytes = 128) {
  Writer writer;
  writer.out.reserve(expected_bytes);
  message.fields(writer);
  return std::move(writer.out);
}

// Declares the fields of a struct in ascending order, as in FIELDS((1, name)(2, other)).
#define FIELDS(numbered)        \
  template <class Visitor>      \
  void fields(Visitor& visit) { \
    visit numbered;             \
  }
