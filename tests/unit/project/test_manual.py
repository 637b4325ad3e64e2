"""Tests that the check of the manual, which `make lint` runs, finds each kind of drift."""

import pytest

import check_manual
from manual.names import NameChecker
from manual.pages import Repository

pytestmark = pytest.mark.slow
# The paths are assembled, because the check also reads this file.
DOCS = "docs"
PAGE, OTHER = f"{DOCS}/page.md", f"{DOCS}/other.md"
FILES = {
    f"{DOCS}/README.md": "[One](page.md) [Two](other.md)",
    PAGE: "",
    OTHER: "# 1. The `--json` option\n## Twice\n## Twice\n```\n# Comment\n```",
}


@pytest.fixture(scope="module")
def names():
    """Return the names of the real product."""
    return NameChecker(Repository())


@pytest.fixture
def check(names, tmp_path):
    """Return a function that adds a file to a small manual, and returns all problems."""

    def check_file(path, text):
        (tmp_path / DOCS).mkdir()
        for name, content in (FILES | {path: text}).items():
            (tmp_path / name).write_text(content, "utf-8")
        return list(check_manual.find_problems(Repository(tmp_path), names))

    return check_file


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("[a](gone.md)", "gone.md does not exist"),
        ("[a](other.md#comment)", "no section #comment"),
        ("[a](#twice)", "no section #twice"),
        ('<img src="gone.svg" alt="A plot">', "gone.svg does not exist"),
        ("![](other.md)", "no text alternative"),
        ('<img src="other.md">', "no text alternative"),
        ("![A badge](https://example.org/a.svg)", "another host"),
        ("`mailraft acount list`", "command `acount`"),
        ("`account erase`", "command `account erase`"),
        ("    n1# until mailraft check pulse; do sleep 2; done", "command `check pulse`"),
        ("    echo a | mailraft mail list \\\n      --keep-uids", "`mail list --keep-uids`"),
        ("`--keep-uds`", "option `--keep-uds`"),
        ("`spam_to_jnk = true`", "`spam_to_jnk`"),
        ("The setting `request_id`", "setting `request_id`"),
        ("```toml\n[ldap]\nissuer = 'a'\n```", "setting `ldap.issuer`"),
        ("```toml\ndomains = a\n```", "invalid TOML"),
        ("`--set gateway.spam=true`", "setting `gateway.spam`"),
        ("`mailraft settings set log_level=1`", "cluster setting `log_level`"),
        ("    export MAILRAFT_SERVR=a", "variable `MAILRAFT_SERVR`"),
        ("`mailraft_redy`", "metric `mailraft_redy`"),
        ("`make lint tests`", "make target `tests`"),
        ("`make test SUITE=weekly`", "suite `weekly`"),
        ("`make bench NAME=lint`", "benchmark `lint`"),
    ],
)
def test_drift_is_reported(check, text, expected):
    """Each wrong link or name is reported once, with its location."""
    (problem,) = check(PAGE, f"# Title\n\n{text}\n")
    assert problem.startswith(f"{PAGE}:3: ")
    assert expected in problem


@pytest.mark.parametrize(
    "text",
    [
        "[a](other.md#1-the---json-option) [b](other.md#twice-1) [c](https://example.org)",
        "`mailraft COMMAND --help` `mailraft_cold_` `mailraft_rpc_seconds_bucket`",
        "    install -o mailraft -g mailraft -m 0700 data",
        "`pass_filtr`\n\n<!-- external names: other, pass_filtr -->",
    ],
)
def test_correct_text_is_accepted(check, text):
    """Placeholders, prefixes and the names of other programs are no drift."""
    assert check(PAGE, text) == []


@pytest.mark.parametrize("path", ["errors.py", "alerts.yml", "a.service", "a.html", "a.proto"])
def test_references_in_source_files_are_checked(check, path):
    """A message or a comment cannot name a page or a section that does not exist."""
    problems = check(path, f"See {OTHER}#twice.\n({OTHER}#once)\n{DOCS}/gone.md.\n{DOCS}/0001")
    assert [each.split(":")[1] for each in problems] == ["2", "3", "4"]


def test_a_page_must_be_in_the_table_of_contents(check):
    """A page that the navigation would omit is reported."""
    (problem,) = check(f"{DOCS}/new.md", "# New")
    assert "not listed" in problem
