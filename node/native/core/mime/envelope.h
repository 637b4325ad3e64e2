// Parses the common forms of addresses, message IDs and dates, like addresses.py, message_ids.py
// and dates.py in mime/. Each function takes printable ASCII, and returns nullopt for any other
// form.
#pragma once

#include "../interface.h"
#include "encoded_words.h"

namespace mime {

constexpr size_t ADDRESSES_MAX = 100;
constexpr size_t PART_MAX_CHARS = 512;
constexpr size_t IDS_MAX = 100;
constexpr size_t ID_MAX_CHARS = 512;
constexpr size_t DATE_MAX_CHARS = 256;

// Parses a list of addresses in the forms name <local@domain>, "name" <local@domain> and
// local@domain. The form local@domain (name) is accepted if it is the only address.
inline optional<vector<Address>> parse_addresses(Bytes value) {
  constexpr Bytes ENDS_ATOM = " \t\"<>,:;()@\\", ENDS_NAME = ENDS_ATOM.substr(2);
  vector<Address> found;
  for (Cursor from{value}; !from.at_end(); from.take_while(is_blank)) {
    Address address;
    Cursor named = from;
    if (named.skip("\"")) {
      address.name = named.take_until("\"\\");
      if (!named.skip("\"")) return {};
      named.take_while(is_blank);
    } else {
      address.name = strip(named.take_until(ENDS_NAME), is_blank);
    }
    bool in_brackets = named.skip("<");
    optional<string> name = in_brackets ? decode_words(address.name) : "";
    if (!name || (!in_brackets && from.starts_with("=?"))) return {};
    address.name = *name;
    if (in_brackets) from = named;
    address.mailbox = from.take_until(ENDS_ATOM);
    if (address.mailbox.empty() || !from.skip("@")) return {};
    address.host = from.take_until(ENDS_ATOM);
    if (address.host.empty() || (in_brackets && !from.skip(">"))) return {};
    from.take_while(is_blank);
    if (!in_brackets && from.skip("(")) {
      address.name = strip(from.take_until("\"()\\"), is_blank);
      if (!from.skip(")") || !from.at_end() || !found.empty()) return {};
      if (contains(value, "[") || contains(value, "=?") || value.size() > PART_MAX_CHARS) return {};
    }
    if (!from.at_end() && !from.skip(",")) return {};
    size_t longest = std::max({address.name.size(), address.mailbox.size(), address.host.size()});
    if (longest > PART_MAX_CHARS || found.size() == ADDRESSES_MAX) return {};
    found.push_back(address);
  }
  return found;
}

// Parses a list of message IDs in angle brackets, which may be followed by a phrase.
inline optional<vector<Bytes>> parse_ids(Bytes value) {
  vector<Bytes> found;
  Cursor from{value};
  while (from.skip("<")) {
    Bytes id = from.take_until("<> \t");
    if (id.empty() || id.size() > ID_MAX_CHARS || !from.skip(">")) return {};
    found.push_back(id);
    from.take_while([](char32_t c) { return is_blank(c) || c == ','; });
  }
  if (found.empty() || found.size() > IDS_MAX) return {};
  if (from.starts_with("'") || contains(from.rest, "<") || contains(value, "=?")) return {};
  return found;
}

inline int64_t days_since_1970(int year, int month, int day) {
  if (month <= 2) year -= 1, month += 12;  // The year then ends with the leap day.
  int leap_days = year / 4 - year / 100 + year / 400;
  return 365 * year + leap_days + (153 * (month - 3) + 2) / 5 + day - 719'469;
}

// Parses a date such as "Tue, 2 Mar 2010 09:41:07 +0100" into milliseconds since the Unix epoch.
inline optional<int64_t> parse_date_ms(Bytes value) {
  Cursor from{value};
  bool is_common = value.size() <= DATE_MAX_CHARS;
  auto blanks = [&] { is_common &= !from.take_while(is_blank).empty(); };
  auto number = [&](size_t fewest, size_t most) {
    Bytes digits = from.take_while(is_digit);
    is_common &= fewest <= digits.size() && digits.size() <= most;
    return is_common ? parse_digits(digits) : 0;
  };
  if (size_t letters = from.take_while(is_letter).size())
    is_common &= letters == 3 && from.skip(",");
  from.take_while(is_blank);
  int day = number(1, 2);
  blanks();
  int month = 1;
  constexpr Bytes MONTHS = "janfebmaraprmayjunjulaugsepoctnovdec";
  while (month <= 12 && !from.skip(MONTHS.substr(3 * (month - 1), 3))) month++;
  blanks();
  int year = number(4, 4);
  blanks();
  int hour = number(2, 2);
  is_common &= from.skip(":");
  int minute = number(2, 2), second = from.skip(":") ? number(2, 2) : 0, zone = 0;
  blanks();
  if (!is_in(from.rest, {"GMT", "UTC"})) {
    int sign = from.skip("+") ? 1 : from.skip("-") ? -1 : 0;
    zone = sign * number(4, 4);
    is_common &= sign && (from.at_end() || is_blank(from.peek())) && std::abs(zone) < 2400;
  }
  if (!is_common || year < 1000 || month > 12 || day < 1 || day > 31) return {};
  if (hour > 23 || minute > 59 || second > 60) return {};
  int64_t hours = days_since_1970(year, month, day) * 24 + hour - zone / 100;
  return ((hours * 60 + minute - zone % 100) * 60 + second) * 1000;
}

}  // namespace mime
