"""A seeded generator of Sieve scripts that use every extension that mailraft implements."""

from __future__ import annotations

import random
import re
from collections.abc import Callable
from dataclasses import dataclass

from tests.compat.sieve import site
from tests.compat.sieve.conditions import (
    FLAGS,
    VARIABLES,
    ConditionGenerator,
    join,
    quote,
    quote_list,
)
from tests.compat.sieve.outcome import Job
from tests.compat.sieve.samples import Sample

EXTENSIONS = (
    *("fileinto", "envelope", "copy", "body", "variables", "relational", "subaddress"),
    *("comparator-i;ascii-numeric", "comparator-i;unicode-casemap", "imap4flags", "mailbox"),
    *("mailboxid", "special-use", "date", "index", "regex", "reject", "ereject", "vacation"),
    *("vacation-seconds", "duplicate", "include", "ihave", "environment", "encoded-character"),
    *("editheader", "spamtest", "spamtestplus", "virustest", "mime", "foreverypart", "extracttext"),
    "enotify",
)
_MODIFIERS = (
    *("", "", ":lower", ":upper", ":lowerfirst", ":upperfirst", ":length", ":quotewildcard"),
    *(":lower :upperfirst", ":quotewildcard :length"),
)
_TOKEN = re.compile(r'"(?:[^"\\]|\\.)*"|:?\w+|\S')


@dataclass(frozen=True)
class Statement:
    """A top-level command. Each of `simpler` exercises one of its parts alone."""

    text: str
    simpler: tuple[Statement, ...] = ()


@dataclass(frozen=True)
class Case:
    """A generated script, the script that it may include, and the delivery that it filters.

    A script with variables appends the values that it extracts to the variable `trace`, and ends
    with a vacation action whose text is the trace. This makes the values visible in the actions.
    """

    sample: Sample
    envelope: site.Envelope
    extensions: tuple[str, ...]
    statements: tuple[Statement, ...]
    included: tuple[Statement, ...]
    execute: bool

    @property
    def commands(self) -> str:
        """The generated commands in order. The included ones follow each include command."""
        lines = []
        for statement in self.statements:
            included = self.included if statement.text.startswith("include") else ()
            lines += [each.text for each in (statement, *included)]
        return "\n".join(lines)

    def to_job(self) -> Job:
        """Return the job that runs the scripts."""
        report = 'if not string "${trace}" "" { vacation :handle "trace" "${trace}"; }\r\n'
        main = self._render(self.statements) + (report if "variables" in self.extensions else "")
        included = {site.INCLUDED: self._render(self.included)} if self._includes() else {}
        return Job((main,), self.sample, self.envelope, included, self.execute)

    def _includes(self) -> bool:
        return any(statement.text.startswith("include") for statement in self.statements)

    def _render(self, statements: tuple[Statement, ...]) -> str:
        lines = [f"require {quote_list(self.extensions)};"]
        if "variables" in self.extensions:
            lines.append('global ["trace", "shared"];')
        return "".join(f"{line}\r\n" for line in (*lines, *(s.text for s in statements)))


def generate_case(seed: int, samples: list[Sample]) -> Case:
    """Return the case with this seed."""
    rng = random.Random(seed)
    return _CaseGenerator(rng, rng.choice(samples)).generate()


class _CaseGenerator:
    def __init__(self, rng: random.Random, sample: Sample) -> None:
        self._rng, self._sample = rng, sample
        self._envelope = site.Envelope(
            rng.choice(("bob@example.net", "list-bounce+alice=example.org@Lists.Example.COM")),
            rng.choice(("alice@example.org", "alice+Lists@example.org", "alice+a+b@example.org")),
        )
        self._has_variables = rng.random() < 0.75
        # A rejection conflicts with most other actions, so it is confined to scripts of its own.
        self._rejects = not self._has_variables and rng.random() < 0.3
        # Only stored messages show their edited header, but storing takes the reference longer.
        self._execute = not self._rejects and rng.random() < 0.1
        self._conditions = ConditionGenerator(rng, sample, self._envelope, self._has_variables)
        self._maybe = self._conditions.maybe
        self._mailboxes = 0

    def generate(self) -> Case:
        rng = self._rng
        statements = [self._statement() for _ in range(rng.randint(3, 10))]
        included = []
        if rng.random() < 0.15:
            included = [self._statement() for _ in range(rng.randint(1, 3))]
            # A script may be included twice, and Pigeonhole 0.5 then fails in a duplicate test.
            included = [statement for statement in included if "duplicate" not in statement.text]
            if rng.random() < 0.3:
                included.insert(1, Statement("return;"))
            # Pigeonhole 0.5 crashes if a script includes the same missing script twice.
            names = (f'"{site.INCLUDED}"',) * 4 + (':optional "absent"',)
            for name in rng.sample(names, rng.randint(1, 2)):
                command = join("include", self._maybe(":personal"), self._maybe(":once"), name)
                statements.insert(rng.randint(0, len(statements)), Statement(f"{command};"))
        if not self._has_variables and rng.random() < 0.3:
            statements.append(Statement(self._vacation()))
        if rng.random() < 0.2 and not self._execute:
            statements += [Statement(self._notify()) for _ in range(rng.randint(1, 2))]
        if rng.random() < 0.05 and not self._execute:
            statements[0] = self._damage(statements[0])
        omitted = set() if self._has_variables else {"variables", "extracttext"}
        if rng.random() < 0.7 and "ihave" not in str(statements + included):
            omitted.add("ihave")  # With ihave, some compile errors are deferred to run time.
        extensions = tuple(name for name in EXTENSIONS if name not in omitted)
        return Case(
            self._sample,
            self._envelope,
            extensions,
            tuple(statements),
            tuple(included),
            self._execute,
        )

    def _notify(self) -> str:
        rng = self._rng
        recipients = "%2C".join(f"{name}@example.com" for name in rng.sample("abc", 2))
        query = rng.choice(("", "?subject=New%20mail", "?cc=d@example.com&body=Hello"))
        uri = quote(f"mailto:{recipients}{query}")
        importance = self._maybe(f':importance "{rng.randint(1, 3)}"')
        command = join("notify", importance, self._maybe(':message "Alarm"'), uri)
        tests = (
            f"valid_notify_method [{uri}, {quote(rng.choice(('mailto:e@example.com', 'tel:1')))}]",
            f'notify_method_capability {uri} "online" {quote(rng.choice(("maybe", "yes")))}',
        )
        return f"if {rng.choice(('true', *tests))} {{ {command}; }}"

    def _damage(self, statement: Statement) -> Statement:
        """Delete or repeat one token, to compare which scripts the two compilers refuse."""
        token = self._rng.choice(list(_TOKEN.finditer(statement.text)))
        replacement = self._rng.choice(("", f"{token[0]} {token[0]}"))
        text = statement.text[: token.start()] + replacement + statement.text[token.end() :]
        return statement if site.translate_for_reference(text) != text else Statement(text)

    def _statement(self) -> Statement:
        kinds: dict[Callable[[], Statement], int] = {
            self._conditional: 14,
            self._loop: 1,
            lambda: Statement(self._action()): 2,
            lambda: Statement(self._edit_header()): 8 if self._execute else 1,
        }
        return self._rng.choices(list(kinds), list(kinds.values()))[0]()

    def _probe(self, test: str) -> str:
        """Return commands that show that a test was true, and which values it captured."""
        if self._rejects:
            return f"addflag {quote(self._name_mailbox())};"
        if self._has_variables and re.search(":matches|:regex", test):
            return 'set "trace" "${trace}<${1}|${2}>"; set "a" "${0}";'
        return f"fileinto :copy :create {quote(self._name_mailbox())};"

    def _name_mailbox(self) -> str:
        self._mailboxes += 1
        return f"m{self._mailboxes % 20}"

    def _conditional(self, depth: int = 0) -> Statement:
        rng = self._rng
        branches, simpler = [], []
        for keyword in ("if", *["elsif"] * rng.choice((0, 0, 0, 1))):
            leaves: list[str] = []
            test = self._test(leaves)
            simpler += [Statement(f"if {leaf} {{ {self._probe(leaf)} }}") for leaf in leaves]
            block = [self._probe(test)]
            if rng.random() < 0.4:
                nested = depth < 2 and rng.random() < 0.3
                inner = self._conditional(depth + 1) if nested else Statement(self._action())
                simpler += [*inner.simpler, inner]
                block.append(inner.text)
            branches.append(f"{keyword} {test} {{ {join(*block, self._maybe('stop;', 0.01))} }}")
        if rng.random() < 0.15:
            simpler.append(Statement(self._action()))
            branches.append(f"else {{ /* otherwise */ {simpler[-1].text} }}")
        return Statement(" ".join(branches), tuple(simpler))

    def _test(self, leaves: list[str]) -> str:
        rng = self._rng
        choice = rng.random() if len(leaves) < 3 else 1
        if choice < 0.1:
            return f"not {self._test(leaves)}"
        if choice < 0.22:
            tests = [self._test(leaves) for _ in range(rng.randint(1, 3))]
            return f"{rng.choice(('anyof', 'allof'))} ({', '.join(tests)})"
        if choice < 0.24:
            return rng.choice(("true", "false"))
        leaves.append(self._conditions.generate())
        return leaves[-1]

    def _loop(self) -> Statement:
        rng = self._rng
        test = self._conditions.generate_mime_test()
        bodies = [f"if {test} {{ {join(self._probe(test), self._maybe('break;'))} }}"]
        if self._has_variables:
            count = 'set "trace" "${trace}.";'
            extract = f'extracttext {rng.choice(_MODIFIERS[:4])} :first {rng.randint(1, 60)} "t";'
            is_plain = 'header :mime :contenttype "Content-Type" ["text/plain", "multipart/mixed"]'
            extract = f'if {is_plain} {{ {extract} set "trace" "${{trace}}[${{t}}]"; }}'
            nested = join(count, self._maybe('break :name "outer";'))
            # Pigeonhole 0.5 crashes if a command follows a nested loop.
            options = (count, extract, f"foreverypart {{ {nested} }}")
            bodies += [body for body in options if rng.random() < 0.5]
        loops = [f'foreverypart :name "outer" {{ {body} }}' for body in (join(*bodies), *bodies)]
        return Statement(loops[0], tuple(map(Statement, loops[1:])))

    def _action(self) -> str:
        kinds: dict[Callable[[], str], int] = {
            self._file: 0 if self._rejects else 6,
            self._redirect: 0 if self._rejects else 2,
            self._reject: 6 if self._rejects else 0,
            self._change_flags: 4,
            self._set: 5 if self._has_variables else 0,
            self._edit_header: 2,
            lambda: "discard;": 1,
        }
        return self._rng.choices(list(kinds), list(kinds.values()))[0]()

    def _choose_flags(self) -> str:
        flags = self._rng.sample(FLAGS, self._rng.randint(1, 3))
        return self._rng.choice((quote_list(flags), quote(" ".join(flags))))

    def _file(self) -> str:
        rng = self._rng
        flags = self._maybe(f":flags {self._choose_flags()}")
        if rng.random() < 0.25:
            return f"{join('keep', flags)};"
        name = rng.choice(("INBOX", "Lists/Python", "Entwürfe", "A${hex:20 42}", "Junk", "Work"))
        # The two implementations merge equal targets at different stages, so no name has two forms.
        target, name = rng.choice(
            [("", name)] * 3
            + [(':specialuse "\\\\Trash"', "Bin"), (f':mailboxid "{site.ABSENT_ID}"', "Other")]
        )
        # Pigeonhole 0.5 loses :create after some other tags, and when it merges two actions.
        create = "" if name in ("INBOX", "Bin", *site.MAILBOXES) else ":create"
        tags = [self._maybe(":copy"), flags, target]
        rng.shuffle(tags)
        return f'{join("fileinto", create, *tags)} "{name}";'

    def _redirect(self) -> str:
        address = self._rng.choice(
            ("carol@example.com", "Carol <carol@example.com>", "d@e.example")
        )
        return f"{join('redirect', self._maybe(':copy'), quote(address))};"

    def _reject(self) -> str:
        return f'{self._rng.choice(("reject", "ereject"))} "Not wanted ${{unicode:263a}}"; stop;'

    def _vacation(self) -> str:
        rng = self._rng
        tags = (
            rng.choice(("", f":days {rng.randint(1, 30)}", f":seconds {rng.randint(60, 9999)}")),
            self._maybe(':subject "Außer Haus"'),
            self._maybe(':from "Alice <alice@example.org>"'),
            self._maybe(':addresses ["a@example.org", "b@example.org"]'),
            self._maybe(':handle "away"'),
        )
        reason = rng.choice(('"I am \\"away\\"."', "text: # why\r\nAway.\r\n..\r\n\r\n.\r\n"))
        return f"{join('vacation', *tags, reason)};"

    def _change_flags(self) -> str:
        command = self._rng.choice(("addflag", "addflag", "setflag", "removeflag"))
        if self._has_variables and self._rng.random() < 0.2:
            return f'{command} "flags" {self._choose_flags()}; addflag "${{flags}}";'
        return f"{command} {self._choose_flags()};"

    def _set(self) -> str:
        rng = self._rng
        name = rng.choice(VARIABLES)
        value = rng.choice(('"${1}"', '"${A}-${b}"', '"${shared}*?"', '"${absent}${}${1a}"'))
        if rng.random() < 0.3:
            value = quote(self._conditions.choose_field()[1][:60])
        command = join("set", rng.choice(_MODIFIERS), quote(name), value)
        return f'{command}; set "trace" "${{trace}}(${{{name}}})";'

    def _edit_header(self) -> str:
        rng, conditions = self._rng, self._conditions
        name, value = conditions.choose_field()
        if rng.random() < 0.4:
            conditions.added.append((name, value))
            match = conditions.generate_match(value, count=False)
            if self._has_variables and ":regex" in match[0]:  # This crashes Pigeonhole 0.5.
                match = ":contains", quote(value[:5])
            tags, keys = match if rng.random() < 0.5 else ("", "")
            return f"{join('deleteheader', conditions.generate_index(), tags, quote(name), keys)};"
        name, value = rng.choice(
            (
                ("X-Filtered", value[:100] or "yes"),
                ("Subject", "[Grüße] eins zwei"),
                (site.SPAM_FIELD, f"{rng.uniform(-3, 14):.1f}"),
                (site.VIRUS_FIELD, rng.choice(("Clean", "Infected"))),
            )
        )
        conditions.added.append((name, value))
        return f"{join('addheader', self._maybe(':last'), quote(name), quote(value))};"
