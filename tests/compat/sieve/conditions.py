"""Random Sieve tests whose keys are drawn from a message, so that they are often true."""

from __future__ import annotations

import email.utils
import random
import re
from collections.abc import Callable, Sequence

from tests.compat.sieve import site
from tests.compat.sieve.samples import Sample, list_fields

FLAGS = ("\\Seen", "\\seen", "\\Flagged", "\\Answered", "\\Draft", "$Label1", "Work", "work")
VARIABLES = ("a", "b", "shared")
_ADDRESS_FIELDS = ("From", "To", "Cc", "Sender", "Reply-To", "Resent-From", "Delivered-To")
_RELATIONS = ("gt", "ge", "lt", "le", "eq", "ne")
_NUMERIC = ':comparator "i;ascii-numeric"'
_DATE_FORMATS = {
    "year": "%Y",
    "month": "%m",
    "day": "%d",
    "date": "%Y-%m-%d",
    "julian": "5%y00",
    "hour": "%H",
    "minute": "%M",
    "second": "%S",
    "time": "%H:%M:%S",
    "iso8601": "%Y-%m-%dT%H:%M:%S",
    "std11": "%a, %d %b %Y %H:%M:%S %z",
    "zone": "%z",
    "weekday": "%w",
}


def quote(text: str) -> str:
    """Return a Sieve quoted string in which nothing looks like a variable reference."""
    return '"' + text.replace("\\", "\\\\").replace('"', '\\"').replace("${", "$ {") + '"'


def quote_list(texts: Sequence[str]) -> str:
    """Return a Sieve string list, or a single string if there is only one."""
    return quote(texts[0]) if len(texts) == 1 else f"[{', '.join(map(quote, texts))}]"


def join(*words: str) -> str:
    """Join the words that are not empty."""
    return " ".join(word for word in words if word)


class ConditionGenerator:
    """A source of random tests for one message. `added` lists the fields that were edited."""

    def __init__(
        self, rng: random.Random, sample: Sample, envelope: site.Envelope, variables: bool
    ) -> None:
        self._rng, self._sample, self._envelope = rng, sample, envelope
        self.added: list[tuple[str, str]] = []
        self._kinds: dict[Callable[[], str], int] = {
            self._header: 20,
            self._address: 14,
            self._envelope_test: 5,
            self._exists: 3,
            self._size: 2,
            self._body: 12,
            self._date: 8,
            self._current_date: 1,
            self._has_flag: 3,
            self._mailbox: 3,
            self._spam: 3,
            self._environment: 2,
            self._duplicate: 1,
            self.generate_mime_test: 9,
            self._string: 4 if variables else 0,
        }

    def generate(self) -> str:
        """Return a test that contains no other test."""
        return self._rng.choices(list(self._kinds), list(self._kinds.values()))[0]()

    def choose_field(self) -> tuple[str, str]:
        """Return the name and the value of a header field, which is usually in the message."""
        rng = self._rng
        if self.added and rng.random() < 0.4:
            return rng.choice(self.added)
        if rng.random() < 0.3 and (subjects := self._sample.get_values("Subject")):
            return "Subject", subjects[0]
        if rng.random() < 0.05 or not self._sample.fields:
            return "X-Absent", ""
        name, value = rng.choice(self._sample.fields)
        return self._change_case(name), value

    def maybe(self, text: str, probability: float = 0.3) -> str:
        """Return the text with this probability, and otherwise an empty string."""
        return text if self._rng.random() < probability else ""

    def generate_index(self, match: str = "") -> str:
        """Return the arguments of the index extension, or usually none."""
        if ":count" in match:  # Pigeonhole 0.5 miscounts the selected fields.
            return ""
        return self.maybe(join(f":index {self._rng.randint(1, 3)}", self.maybe(":last")), 0.15)

    def generate_match(self, value: str, *, count: bool = True) -> tuple[str, str]:
        """Return a match type with a comparator, and keys that often match the value."""
        rng = self._rng
        kind = rng.choices(
            (":is", ":contains", ":matches", ":regex", ":value", ":count"),
            (3, 5, 5, 3, 2, 1 if count else 0),
        )[0]
        relation = quote(rng.choice(_RELATIONS))
        if kind == ":count":
            return f":count {relation} {_NUMERIC}", quote(str(rng.randrange(4)))
        if kind == ":value" and rng.random() < 0.5:
            number = re.match("[0-9]{1,9}", value)
            key = int(number[0]) + rng.randint(0, 1) if number else rng.randrange(100)
            return f":value {relation} {_NUMERIC}", quote(str(key))
        keys = [self._generate_key(kind, value[:200])]
        if rng.random() < 0.2:
            keys.insert(rng.randrange(2), rng.choice(("absent", "e", "re")))
        comparator = self.maybe(f':comparator "i;{rng.choice(("octet", "ascii-casemap"))}"')
        tags = [f":value {relation}" if kind == ":value" else kind, comparator]
        rng.shuffle(tags)
        return join(*tags), quote_list(keys)

    def generate_mime_test(self) -> str:
        """Return a test with the arguments of the mime extension."""
        rng = self._rng
        part = rng.choice(self._sample.parts)
        scope = join(":mime", self.maybe(":anychild", 0.5))
        fields = list_fields(part) or [("Content-Type", "text/plain")]
        name, value = rng.choice([f for f in fields if f[0].lower().startswith("cont")] or fields)
        match rng.randrange(8):
            case 0:
                return f"exists {scope} {quote(name)}"
            case 1:
                return self._address(scope)
            case 2 | 3:
                option = ""
            case 4 | 5 if found := re.findall(r';\s*([\w-]+)[*\d]*="?([^";]*)', value):
                parameter, value = rng.choice(found)
                option = f":param {quote(self._change_case(parameter))}"
            case _:
                name = rng.choice(("Content-Type",) * 4 + ("Content-Disposition",))
                option, value = rng.choice(
                    (
                        (":type", part.get_content_maintype()),
                        (":subtype", part.get_content_subtype()),
                        (":contenttype", part.get_content_type()),
                    )
                )
                value = re.sub("[^!-~]", "", value)
        tags, keys = self.generate_match(value)
        return join("header", scope, option, tags, quote(name), keys)

    def _generate_key(self, kind: str, value: str) -> str:
        rng = self._rng
        value = self._change_case(value)
        if rng.random() < 0.1:
            value = value[:-1] + "q"
        start = rng.randint(0, len(value))
        middle = value[start : start + rng.randint(1, 15)]
        head, tail = value[: rng.randint(0, 6)], value[-rng.randint(1, 6) :]
        if kind == ":contains":
            return middle
        if kind == ":matches":
            head, middle, tail = (re.sub(r"[*?\\]", r"\\\g<0>", t) for t in (head, middle, tail))
            return rng.choice(
                ("*", "* *", "*?", f"*{middle or 'e'}*", f"{head}*", f"*{tail}", f"{head}?*{tail}")
            )
        if kind == ":regex":
            head, middle, tail = (
                re.sub(r"[.*+?(){}|^$\[\\]", r"\\\g<0>", t) for t in (head, middle, tail)
            )
            return rng.choice(
                (
                    f"({middle or 'e'})",
                    f"^{head}(.*)$",
                    f"(.*){tail}$",
                    f"(absent|{middle or 'e'})(.?)",
                    "([0-9]+)[^0-9]+([0-9]{1,3})",
                    "^([[:alpha:]]+)[[:space:][:punct:]]",
                    "([a-z0-9.-]+)@([a-z]+)\\.",
                )
            )
        return value

    def _change_case(self, text: str) -> str:
        return self._rng.choice((str, str, str, str.lower, str.upper))(text)

    def _header(self) -> str:
        name, value = self.choose_field()
        tags, keys = self.generate_match(value)
        if self._rng.random() < 0.15:
            return join("header", tags, quote_list([name, self.choose_field()[0]]), keys)
        values = [*self._sample.get_values(name), *(value for _, value in self.added)]
        if ":regex" not in tags and self._sample.raw.isascii() and "".join(values).isascii():
            # On ASCII text, the reference can use i;ascii-casemap in its place.
            tags = tags.replace("ascii-casemap", "unicode-casemap") if keys.isascii() else tags
        return join("header", self.generate_index(tags), tags, quote(name), keys)

    def _choose_address_part(self, address: str) -> tuple[str, str]:
        local_part, _, domain = address.rpartition("@")
        user, _, detail = local_part.partition("+")
        parts = {":localpart": local_part, ":domain": domain, ":user": user, ":detail": detail}
        return self._rng.choice([("", address), (":all", address), *parts.items()])

    def _address(self, scope: str = "") -> str:
        rng = self._rng
        present = [name for name in _ADDRESS_FIELDS if self._sample.get_values(name)]
        names = [rng.choice(present or _ADDRESS_FIELDS)]
        part, value = self._choose_address_part(
            rng.choice(self._sample.get_addresses(names[0]) or [""])
        )
        if rng.random() < 0.2:
            names.append(rng.choice(_ADDRESS_FIELDS))
        tags, keys = self.generate_match(value)
        index = self.generate_index(tags) if len(names) == 1 and not scope else ""
        return join("address", scope, index, part, tags, quote_list(names), keys)

    def _envelope_test(self) -> str:
        name, address = self._rng.choice(
            (("from", self._envelope.sender), ("to", self._envelope.recipient))
        )
        part, value = self._choose_address_part(address)
        tags, keys = self.generate_match(value)
        return join("envelope", part, tags, quote(self._change_case(name)), keys)

    def _exists(self) -> str:
        names = [self.choose_field()[0] for _ in range(self._rng.randint(1, 3))]
        return f"exists {quote_list(names)}"

    def _size(self) -> str:
        rng = self._rng
        size = rng.choice((str(len(self._sample.raw) + rng.randint(-1, 1)), "3K", "1M"))
        return f"size {rng.choice((':over', ':under'))} {size}"

    def _body(self) -> str:
        rng = self._rng
        content_type = re.sub("[^a-z/-]", "", rng.choice(self._sample.parts).get_content_type())
        types = rng.choice(([content_type], ["text"], [""], ["text/html", "text/plain"]))
        transform = rng.choice(("", ":text", ":raw", f":content {quote_list(types)}"))
        line = rng.choice(self._sample.lines or ["absent"])
        kind = rng.choice((":contains",) * 4 + (":matches", ":regex"))
        key = self._generate_key(":contains", line)
        if kind == ":matches":
            key = "*" + re.sub(r"[*?\\ ]", "?", key or "e") + "*"
        elif kind == ":regex":
            key = re.sub(r"[.*+?(){}|^$\[\\]", r"\\\g<0>", key).replace(" ", " +") or "e"
        return join("body", transform, kind, self.maybe(':comparator "i;octet"'), quote(key))

    def _date(self) -> str:
        rng = self._rng
        name = rng.choice(("Date", "date", "Received"))
        part = rng.choice(list(_DATE_FORMATS))
        try:
            text = self._sample.get_values(name)[0].rpartition(";")[2]
            value = email.utils.parsedate_to_datetime(text).strftime(_DATE_FORMATS[part])
        except IndexError, ValueError, OverflowError:
            value = "2002"
        zone = rng.choice(("", ":originalzone", ":originalzone", ':zone "-0930"', ':zone "+0000"'))
        tags, keys = self.generate_match(value)
        return join(
            "date",
            self.maybe(self.generate_index(), 0.2),
            zone,
            tags,
            quote(name),
            quote(part),
            keys,
        )

    def _current_date(self) -> str:
        # The two programs read the clock at different times, so the keys are far from the present.
        relation, key = self._rng.choice(_RELATIONS), self._rng.choice(("2001-02-03", "2999-01-01"))
        zone = self.maybe(':zone "+0100"')
        return join("currentdate", zone, f':value "{relation}" "date" "{key}"')

    def _has_flag(self) -> str:
        rng = self._rng
        if rng.random() < 0.2:
            return f'hasflag :count "ge" {_NUMERIC} "{rng.randrange(4)}"'
        return join("hasflag", self.maybe(":contains"), quote_list(rng.sample(FLAGS, 2)))

    def _mailbox(self) -> str:
        rng = self._rng
        names = rng.sample(("INBOX", "inbox", "Absent", *site.MAILBOXES), rng.randint(1, 2))
        use = quote(rng.choice(("\\Junk", "\\junk", "\\Trash", "\\Archive")))
        return rng.choice(
            (
                f"mailboxexists {quote_list(names)}",
                join("specialuse_exists", self.maybe(quote(names[0])), use),
                f"mailboxidexists {quote(rng.choice((site.JUNK_ID, site.ABSENT_ID)))}",
            )
        )

    def _spam(self) -> str:
        rng = self._rng
        test, top = rng.choice((("spamtest", 10), ("spamtest :percent", 100), ("virustest", 5)))
        return f'{test} :value "{rng.choice(_RELATIONS)}" {_NUMERIC} "{rng.randint(0, top)}"'

    def _environment(self) -> str:
        rng = self._rng
        if rng.random() < 0.5:
            names = ("fileinto", "body", "regex", "vnd.example.absent", "comparator-i;octet")
            return f"ihave {quote_list(rng.sample(names, rng.randint(1, 2)))}"
        name, value = rng.choice([*site.ENVIRONMENT.items(), ("absent", "")])
        tags, keys = self.generate_match(value)
        return join("environment", tags, quote(name), keys)

    def _duplicate(self) -> str:
        self._kinds[self._duplicate] = 0  # Pigeonhole 0.5 fails if the same test runs twice.
        key = self._rng.choice(("", ':header "Subject"', ':uniqueid "id"'))
        return join("duplicate", self.maybe(':handle "h"'), key, self.maybe(":seconds 60"))

    def _string(self) -> str:
        tags, keys = self.generate_match(self.choose_field()[1])
        return f'string {tags} "${{{self._rng.choice((*VARIABLES, "1"))}}}" {keys}'
