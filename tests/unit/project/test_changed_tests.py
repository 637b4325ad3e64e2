"""Tests `make test-changed` and `make test-map` on a small repository."""

import shutil

import pytest
from tools.impact import __main__ as command
from tools.impact import changes, chosen_tests, inventory
from tools.impact.candidates import CandidateFinder, Candidates
from tools.impact.execution_map import MAP, Entry, read_map
from tools.impact.selection import Change, find_changes, list_edited_tests, select_tests

from sample_repository import SampleRepository

FILES = {
    "shop/quota.py": """
        BASE = 5
        LIMIT = 2 * BASE

        def fits(used):
            if used < 0:
                raise ValueError
            return used <= LIMIT

        def unused():
            return 1
    """,
    "shop/pages.py": """
        from pathlib import Path
        from shop.quota import BASE

        class Page:
            title = "Shop"

            def render(self):
                return self.title + (Path(__file__).parent / "templates/page.html").read_text()

        def count(request):
            return request["page_size"] * BASE
    """,
    "shop/templates/page.html": "<p>",
    "shop/native/core.cpp": "int x;",
    "proto/shop.proto": "message Request {\n  // The size.\n  int32 page_size = 1;\n}\n",
    "tests/helper.py": "def make_request():\n    return {'page_size': 1}\n",
    "tests/unit/conftest.py": """
        import pytest
        from shop import pages

        @pytest.fixture(scope="module")
        def text():
            return pages.Page().render()

        @pytest.fixture(autouse=True)
        def prepare():
            return 1
    """,
    "tests/unit/shop/test_quota.py": """
        import pytest
        from shop import quota

        SMALL = 1

        @pytest.mark.parametrize("used", [SMALL, 2])
        def test_fits(used):
            assert quota.fits(used)

        @pytest.mark.slow
        def test_full():
            assert not quota.fits(11)

        @pytest.mark.nightly
        def test_model():
            raise AssertionError
    """,
    "tests/unit/test_pages.py": """
        from shop import pages
        from tests import helper

        def test_title(text):
            assert "Shop" in text

        def test_body(text):
            assert "<p>" in text

        def test_count():
            assert pages.count(helper.make_request()) == 5
    """,
}
QUOTA_TESTS = "tests/unit/shop/test_quota.py"


@pytest.fixture(scope="module")
def recorded(tmp_path_factory):
    """Return a repository with a committed map."""
    repository = SampleRepository(tmp_path_factory.mktemp("recorded"), FILES)
    (repository.root / MAP).parent.mkdir()
    run = repository.run_python("-m", "tools.impact", "record")
    assert run.returncode == 0, run.stdout
    repository.commit()
    return repository


@pytest.fixture
def repository(recorded, tmp_path, monkeypatch):
    """Return a copy of the recorded repository, which is the current directory."""
    shutil.copytree(recorded.root, tmp_path, dirs_exist_ok=True)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(recorded, "root", tmp_path)
    return recorded


def choose(base="main"):
    """Return the names of the known and of the guessed tests of the change, without `test_`."""
    tests = inventory.list_tests()
    finder = CandidateFinder(tests, read_map(tests))
    found = [each.candidates for each in find_changes(finder, changes.read_changes(base))]
    known = {test for each in found for test in each.known}
    guessed = {test for each in found for test in each.guessed} - known
    return tuple(" ".join(sorted(map(shorten, each))) for each in (known, guessed))


def shorten(test):
    """Return the name of a test's function without its prefix."""
    return test.partition("::test_")[2]


@pytest.mark.parametrize(
    ("path", "old", "new", "expected"),
    [
        ("shop/quota.py", "used <= LIMIT", "used < LIMIT", "fits full"),
        ("shop/quota.py", "def fits(used):", 'def fits(used):  # Why.\n    """Text."""', ""),
        ("shop/quota.py", "2 * BASE", "3 * BASE", "fits full"),
        ("shop/quota.py", "BASE = 5", "BASE = 6", "count fits full"),
        ("shop/quota.py", "BASE = 5", "BASE = 5\nprint()", "fits full"),
        ("shop/quota.py", "BASE = 5", "import os\nBASE = 5", "fits full"),
        ("shop/pages.py", "self.title +", "self.title * 2 +", "body title"),
        ("shop/pages.py", '"Shop"', '"Store"', "body title"),
        ("shop/pages.py", "class Page:", "class Page(dict):", "body title"),
        ("shop/pages.py", "shop.quota import", "shop.other import", "count"),
        ("shop/templates/page.html", "<p>", "<b>", "body title"),
        ("proto/shop.proto", "int32", "int64", "count"),
        ("proto/shop.proto", "The size.", "The size of a page.", ""),
        ("tests/helper.py", ": 1", ": 2", "count"),
        ("tests/unit/conftest.py", ".render()", ".render() * 2", "body title"),
        ("tests/unit/conftest.py", "return 1", "return 2", "body count fits full model title"),
        (QUOTA_TESTS, "fits(11)", "fits(12)", "full"),
        (QUOTA_TESTS, "SMALL = 1", "SMALL = 0", "fits"),
    ],
)
def test_an_edit_selects_the_tests_that_depend_on_it(repository, path, old, new, expected):
    """A constant is followed to its users, and a shared fixture counts for each of its tests."""
    repository.edit(path, old, new)
    assert choose()[0] == expected


def test_new_code_gets_the_tests_of_its_callers(repository):
    """That holds for a new file, and still holds many commits after the recording."""
    repository.write("shop/sizes.py", "def scale(n):\n    return n\n")
    repository.edit("shop/pages.py", "from shop.q", "from shop import sizes\nfrom shop.q")
    repository.edit("shop/pages.py", "* BASE", "* sizes.scale(BASE)")
    assert choose()[0] == "count"
    repository.write(
        "tests/unit/test_new.py", "from shop import sizes\ndef test_new(): sizes.scale(1)"
    )
    repository.commit()
    repository.edit("shop/sizes.py", "return n", "return +n")
    assert choose()[0] == "count new"


def test_a_test_that_is_newer_than_the_map_is_guessed(repository):
    """It may execute a function through code that it does not name."""
    repository.edit(QUOTA_TESTS, "SMALL = 1", "SMALL = 1\ndef test_new(): pass")
    repository.write("tests/unit/shop/test_api.py", "def test_api(): pass")
    repository.write("tests/unit/other/test_other.py", "def test_other(): pass")
    repository.commit()
    repository.edit("shop/quota.py", "used < 0", "used < 1")
    assert choose() == ("fits full", "api new")


@pytest.mark.usefixtures("repository")
def test_the_unlisted_tests_of_a_function_are_guessed():
    """They are sought in the file of a listed test, and among the tests of its module."""
    tests = inventory.list_tests()
    execution_map = read_map(tests)
    key = "shop/pages.py::count"
    execution_map.entries[key] = Entry((f"{QUOTA_TESTS}::test_fits",), unlisted=9)
    guessed = CandidateFinder(tests, execution_map).find_for_definition(key).guessed
    assert set(map(shorten, guessed)) == {"fits", "full", "model", "body", "title"}


def test_renamed_files_keep_their_tests(repository):
    """The map is read under the present names of both the module and its tests."""
    repository.git("mv", "shop/quota.py", "shop/limits.py")
    assert choose()[1] == "fits full model"
    repository.git("mv", QUOTA_TESTS, "tests/unit/test_limits.py")
    repository.commit()
    repository.edit("shop/limits.py", "used < 0", "used < 1")
    assert choose()[0] == "fits full"


def test_a_deleted_file_selects_its_former_tests(repository):
    """They show whether anything still needs it."""
    repository.git("rm", "--quiet", "shop/pages.py")
    assert choose()[0] == "body count title"


@pytest.mark.parametrize(
    ("path", "text", "expected"),
    [
        ("shop/templates/new.html", "<i>", "body title"),
        ("shop/native/core.cpp", "int y;", "fits full model"),
        ("shop/new.py", "def f(): pass", "fits full model"),
    ],
)
def test_unknown_code_gets_the_tests_of_its_neighbours(repository, path, text, expected):
    """Such a guess does not count as a known test."""
    repository.write(path, text)
    assert choose() == ("", expected)


def test_a_clean_checkout_has_changes(repository):
    """Its latest commit counts, and everything counts if the history is too short."""
    repository.edit("shop/quota.py", "used < 0", "used < 1")
    repository.commit()
    assert choose(changes.find_base(None))[0] == "fits full"
    assert choose(changes.find_base("HEAD"))[0] == ""
    assert choose(changes.find_ancestor(30))[0] == "body count fits full model title"


def test_a_test_counts_as_edited_until_the_map_is_committed(repository):
    """Its recording is outdated, even if the edit was merged long ago."""
    repository.edit(QUOTA_TESTS, "fits(11)", "fits(12)")
    repository.commit()
    tests = inventory.list_tests()
    finder = CandidateFinder(tests, read_map(tests))
    assert list_edited_tests(finder) == [f"{QUOTA_TESTS}::test_full"]
    repository.edit(MAP, "Written", "Refreshed")
    repository.commit()
    assert list_edited_tests(finder) == []


def test_a_popular_function_does_not_displace_other_changes():
    """Each change gets its best test first, and the selection names what it has left out."""
    popular = Change("a.py::f", Candidates([f"t{n}" for n in range(9)], unlisted=5_000))
    rare = Change("a.py::g", Candidates(["long"], ["guess"]))
    durations_s = {"long": 5, "guess": 9}
    selection = select_tests([popular, rare], lambda each: durations_s.get(each, 1), 8)
    assert selection.tests == ["t0", "long", "t1", "t2"]
    assert selection.duration_s == 8
    assert selection.omitted == [f"t{n}" for n in range(3, 9)]
    assert select_tests([rare], durations_s.get, 1).tests == ["long"]


def test_edited_tests_and_recent_changes_come_first():
    """A change with twice the weight gets twice as many tests."""
    old = Change("a.py::f", Candidates(["a1", "a2", "a3"]))
    recent = Change("a.py::g", Candidates(["b1", "b2", "b3", "b4"]), weight=2)
    edited = Change("edited", Candidates(["edited"]))
    selection = select_tests([old, recent, edited], lambda _: 1, 5)
    assert selection.tests == ["b1", "edited", "a1", "b2", "b3"]


def test_ci_runs_the_slow_tests_of_earlier_commits(repository, monkeypatch):
    """A submission may have many commits, and the other suites have the tests that are not slow."""
    runs = []

    def run_tests(tests, *_):
        runs.append(list(map(shorten, tests)))
        return chosen_tests.Run(1, set(), [])

    monkeypatch.setattr(chosen_tests, "run_tests", run_tests)
    monkeypatch.setattr(command, "interrupt_on_signals", lambda: None)
    monkeypatch.setattr(command, "WEIGHTS_BY_COMMITS", {1: 2.0, 2: 1.0})
    repository.edit("shop/quota.py", "used < 0", "used < 1")
    repository.commit()
    repository.commit()
    assert command.main(["recent"]) == 1
    assert runs == [["full"]]
    repository.commit()
    assert command.main(["recent"]) == 0
    assert runs == [["full"]]


@pytest.mark.slow
def test_the_command_fails_with_a_test_and_names_the_gaps(repository):
    """It lists the changed lines that did not run, and the changes without a known test."""
    repository.edit(QUOTA_TESTS, "raise AssertionError", "pass")
    repository.commit()
    repository.edit("shop/quota.py", "raise ValueError", "raise TypeError")
    repository.edit("shop/quota.py", "used <= LIMIT", "used <= LIMIT + 1")
    repository.edit("shop/quota.py", "return 1", "return 2")
    repository.write("tests/system/test_real.py", "def test_real(): pass")
    run = repository.run_python("-m", "tools.impact", "changed")
    assert run.returncode == 1
    assert "1 failed, 2 passed, 1 deselected" in run.stdout
    assert "or reads these changes:\n    shop/quota.py::unused\n\n" in run.stdout
    assert "lines:\n    shop/quota.py:6 in fits\n    shop/quota.py:10 in unused\n" in run.stdout
    assert "`make advice` names:\n    tests/system/test_real.py\n" in run.stdout


def test_an_empty_run_says_so(repository, monkeypatch, capsys):
    """Success without a test must not look like passed tests."""
    monkeypatch.setattr(command, "interrupt_on_signals", lambda: None)
    repository.write("notes.txt", "Text.")
    assert command.main(["changed"]) == 0
    output = capsys.readouterr().out
    assert "NO TEST WAS RUN" in output
    assert "these changes:\n    notes.txt\n" in output
    assert command.main(["changed", "missing"]) == 2


@pytest.mark.slow
def test_no_test_starts_after_the_deadline(repository):
    """The run stays bounded if a test takes longer than the map says."""
    code = "import sys; from tools.impact import __main__ as m; m.DEADLINE_FACTOR = 0; "
    run = repository.run_python("-c", code + "sys.exit(m.main(['changed', 'shop/pages.py']))")
    assert "1 passed" in run.stdout
    assert "would add these tests:\n    tests/unit/test_pages.py::test_body\n" in run.stdout


@pytest.mark.slow
def test_a_refresh_records_only_changed_tests_and_survives_failures(repository):
    """A failed test keeps what it has executed, and a file that crashes stays unrecorded."""
    repository.write(
        "tests/unit/test_new.py", "from shop import quota\ndef test_new(): 1 / (quota.unused() - 1)"
    )
    repository.write("tests/unit/test_crash.py", "import os\ndef test_crash(): os._exit(0)")
    repository.edit(QUOTA_TESTS, "assert not quota.fits(11)", "pass")
    repository.commit()
    run = repository.run_python("-m", "tools.impact", "record")
    assert run.returncode == 1
    assert "has 7 of 8 tests" in run.stdout
    assert "test_pages.py" not in run.stdout
    entries = read_map(inventory.list_tests()).entries
    assert entries["shop/quota.py::unused"].tests == ("tests/unit/test_new.py::test_new",)
    assert entries["shop/quota.py::fits"].tests == (f"{QUOTA_TESTS}::test_fits",)


@pytest.mark.slow
def test_an_interrupted_recording_resumes(repository):
    """The files that were recorded are not run again."""
    code = "import sys; from tools.impact import __main__ as m, recording; "
    code += "recording.write_map = lambda _: sys.exit(9); m.main(['record', 'tests'])"
    assert repository.run_python("-c", code).returncode == 9
    run = repository.run_python("-m", "tools.impact", "record", "tests")
    assert run.stdout == f"{MAP} has 6 of 6 tests.\n"
