"""Tests `make mutate`."""

import ast
import json
import textwrap
from pathlib import Path

import pytest
from tools.impact import changes, inventory
from tools.impact.candidates import CandidateFinder, Candidates
from tools.impact.execution_map import Entry, ExecutionMap
from tools.impact.references import SourceIndex
from tools.mutation import __main__ as command
from tools.mutation import ordering, sampling
from tools.mutation.operators import list_mutants
from tools.mutation.signatures import Signatures
from tools.mutation.switches import SWITCH_NAME, Switches

from sample_repository import ROOT, SampleRepository

QUOTA = """
    def fits(used, limit):
        return used <= limit

    def describe(used):
        if used:
            return "used"
        return "empty"

    def unused(a, b):
        return a and b
"""
QUOTA_TESTS = """
    from shop import quota

    def test_fits():
        assert quota.fits(1, 2)

    def test_describe():
        assert quota.describe(1) == "used"
"""


def is_never_required(_callee, _parameter):
    """Stand for a repository in which every keyword argument has a default."""
    return False


def mutate(body, returns=""):
    """Return the mutants of a function with the given body."""
    source = f"def f(a, b){returns}:\n{textwrap.indent(body, '    ')}\n"
    return list_mutants("a.py", source, is_never_required)


def list_new_lines(mutants):
    """Return the line that each mutant adds."""
    return sorted(each.diff.rpartition("\n+ ")[2] for each in mutants)


def run_mutate(repository, *arguments, prelude="pass"):
    """Run the command, and return its output and the result of each mutant by its new line."""
    code = f"import sys; from tools.mutation import __main__, trials; {prelude}; "
    code += "sys.exit(__main__.main(sys.argv[1:]))"
    run = repository.run_python("-c", code, *arguments)
    assert run.returncode == 0, run.stdout
    records = json.loads((repository.root / "build/mutants.json").read_text())
    return run.stdout, {each["diff"].rpartition("\n+ ")[2]: each for each in records}


@pytest.mark.parametrize(
    ("body", "expected"),
    [
        ("if not a:\n    b = 1", ["if a:", "pass"]),
        ("x = a and b", ["x = a", "x = b"]),
        ("x = 0 < a <= b", ["x = 0 < a < b", "x = 0 <= a <= b"]),
        ("x = a[b + 1]", ["x = a[b]"]),
        ("x = a in b", ["x = a not in b"]),
        ("x = [c for c in a if c == b]", ["x = [c for c in a if not c == b]"]),
        ("x = min(a, b)", ["x = max(a, b)"]),
        ("g('é', c=a, d=b)", ["g('é', c=a)", "g('é', d=b)", "pass"]),
        ("x = g(False)", ["x = g(True)"]),
        ("a.c = b", ["pass"]),
        ("while True:\n    break", ["pass"]),
        ("raise E(a or b, code=1)", ["pass"]),
        ("log.info('x', n=a + 1)", []),
        ("if a > b:\n    log.warning('x')", []),
        ("self._metrics.errors.labels(a).inc()", []),
        ("assert a < b", []),
        ("x = f'{a or b}'", []),
    ],
)
def test_the_mutants_of_a_statement(body, expected):
    """Conditions, operands, arguments and effects are mutated, but nothing that only reports."""
    assert list_new_lines(mutate(body)) == expected


@pytest.mark.parametrize(
    ("declared", "value", "expected"),
    [
        ("bool", "a", ["return not a"]),
        ("bool", "True", ["return False"]),
        ("bool", "a == b", ["return a != b"]),
        ("int", "a", ["return 0"]),
        ("int", "0", []),
        ("list[int]", "a", ["return []"]),
        ("list[int] | None", "a", ["return None"]),
        ("Record", "a", []),
    ],
)
def test_a_changed_result_has_the_declared_type(declared, value, expected):
    """A result that would merely crash its caller says nothing about the tests."""
    assert list_new_lines(mutate(f"return {value}", f" -> {declared}")) == expected


def test_a_switch_activates_one_mutant():
    """It reaches closures and properties, and notes only the code that has run."""
    source = textwrap.dedent("""
        class Range:
            @property
            def check(self):
                return lambda a: a > 0 and a < 2
        """)
    mutants = list_mutants("a.py", source, is_never_required)
    switches = Switches(mutants)
    tree = ast.parse(source)
    switches.rewrite(tree, "a.py")
    names = {SWITCH_NAME: switches.is_active}
    exec(compile(tree, "a.py", "exec"), names)  # noqa: S102
    check = names["Range"]().check
    assert not check(0)
    unreached = [each for number, each in enumerate(mutants) if number not in switches.reached]
    assert list_new_lines(unreached) == ["return lambda a: a > 0 and a <= 2"]
    for number, mutant in enumerate(mutants):
        switches.active = number
        expected = eval(mutant.diff.partition("+ return ")[2])  # noqa: S307
        assert list(map(check, range(-1, 4))) == list(map(expected, range(-1, 4)))


def test_required_arguments_are_recognized(tmp_path, monkeypatch):
    """An argument is kept only if every callee of that name needs it."""
    monkeypatch.chdir(tmp_path)
    first = "def f(a, b=1, *, c, d=1): ...\ndef g(a): ...\nclass R:\n  a: int\n  b: int = 0\n"
    second = "def g(a=1): ...\nclass S:\n  def __init__(self, a, b=1): ...\n"
    SampleRepository(tmp_path, {"a.py": first, "b.py": second})
    is_required = Signatures(SourceIndex()).is_required
    pairs = [(callee, name) for callee in "fgRSx" for name in "abcd"]
    assert ["".join(each) for each in pairs if is_required(*each)] == ["fa", "fc", "Ra", "Sa"]


def test_only_the_chosen_lines_are_mutated(tmp_path, monkeypatch):
    """A change selects its own lines outside the tests, and a path may name lines."""
    monkeypatch.chdir(tmp_path)
    repository = SampleRepository(tmp_path, {"shop/quota.py": QUOTA})
    repository.edit("shop/quota.py", "used <= limit", "used < limit")
    repository.write("tests/helper.py", QUOTA)
    changed = sampling.iter_changed_mutants(changes.read_changes("main"), is_never_required)
    assert list_new_lines(changed) == ["return used <= limit"]
    assert [each.path for each in changes.read_changes("main", ["shop/"])] == ["shop/quota.py"]
    places = ["shop/quota.py:5", "shop/quota.py:4-9"]
    assert list_new_lines(sampling.iter_mutants_in(places, is_never_required)) == ["if not used:"]
    mutants = list(sampling.iter_mutants_in(["shop"], is_never_required))
    assert len(mutants) == 4
    assert sampling.draw_sample(mutants, 2, 7) == sampling.draw_sample(mutants, 2, 7)
    assert len(sampling.draw_sample(mutants, 2, 7)) == 2


def test_the_critical_code_exists(monkeypatch):
    """A moved module would otherwise leave the sample unnoticed."""
    monkeypatch.chdir(ROOT)
    assert [each for each in command.list_critical_code(["all"]) if not Path(each).exists()] == []
    assert command.list_critical_code(["repair"]) == ["node/repair"]
    with pytest.raises(ValueError, match="CRITICAL must be all, or some of these: repair"):
        command.list_critical_code(["mail"])


@pytest.mark.slow
def test_survivors_are_listed_until_a_test_catches_them(tmp_path):
    """No map is needed, and a test that fails without a mutant catches nothing."""
    broken = "    def test_broken():\n        assert quota.fits(3, 2)\n"
    files = {"shop/quota.py": QUOTA, "tests/unit/test_quota.py": QUOTA_TESTS + broken}
    repository = SampleRepository(tmp_path, files)
    output, results = run_mutate(repository, "shop")
    assert {line: each["verdict"] for line, each in results.items()} == {
        "return used < limit": "survived",
        "if not used:": "caught",
        "return a": "not executed",
        "return b": "not executed",
    }
    assert "shop/quota.py:2: survived: boundary in fits\n    - return used <= limit\n" in output
    assert "test_broken failed without a mutant" in output
    assert repository.git("status", "--porcelain") == ""

    repository.edit("tests/unit/test_quota.py", "fits(1, 2)", "fits(2, 2)")
    _, results = run_mutate(repository, "--again")
    assert results["return used < limit"]["verdict"] == "caught"
    assert "if not used:" not in results

    _, results = run_mutate(repository, "shop", "--tests=tests/unit/test_quota.py::test_fits")
    assert results["if not used:"]["verdict"] == "not executed"


@pytest.mark.slow
def test_a_harmful_mutant_does_not_affect_the_run(tmp_path):
    """One mutant hangs, one ends its process, and one writes to the current directory."""
    source = """
        import os, signal

        def work(a):
            if a == 1:
                signal.pause()
            if a == 2:
                os._exit(0)
            if a == 3:
                open("stray", "w")
    """
    test = "from shop.work import work\ndef test_work(): work(0)\n"
    repository = SampleRepository(tmp_path, {"shop/work.py": source, "tests/unit/test_w.py": test})
    _, results = run_mutate(repository, "shop", prelude="trials.TIMEOUT_MARGIN_S = 3")
    assert results["if not a == 1:"]["evidence"].endswith("test_work timed out")
    assert results["if not a == 2:"]["evidence"].endswith("test_work crashed")
    assert results["if not a == 3:"]["verdict"] == "survived"
    assert repository.git("status", "--porcelain") == ""


def test_a_test_that_names_the_mutated_field_is_tried_early(tmp_path, monkeypatch):
    """The map does not list every test of a function, and lacks the edits of tests."""
    monkeypatch.chdir(tmp_path)
    source = "def reply(a):\n    return dict(resume_uid=a)\n"
    tests = "def test_a(): pass\ndef test_b(): pass\ndef test_c(x): x.resume_uid\ndef test_d(): 1\n"
    repository = SampleRepository(tmp_path, {"a.py": source, "tests/unit/test_x.py": tests})
    repository.edit("tests/unit/test_x.py", "test_d(): 1", "test_d(): f()")
    a, b, c, d = names = inventory.list_tests()
    execution_map = ExecutionMap(dict.fromkeys(names, 1), {"a.py::reply": Entry((a, b), 2)})
    finder = CandidateFinder(names, execution_map)
    mutants = list_mutants("a.py", source, is_never_required)
    assert ordering.find_candidates(finder, mutants, [])[0].known == [a, d, c, b]
    assert ordering.find_candidates(finder, mutants, [c, b])[0].known[0] == b


def test_quick_guesses_run_before_a_long_known_test():
    """Among tests of the same duration, the known ones come first."""
    candidates = Candidates(["long", "first", "second"], ["guess", "second"])
    costs_s = ordering.order_tests(candidates, lambda test: 9 if test == "long" else 0)
    assert list(costs_s) == ["first", "second", "guess", "long"]
