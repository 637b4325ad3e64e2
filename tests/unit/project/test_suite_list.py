"""Tests of the list of suites, of the choices among them, and of their runner."""

import subprocess
from pathlib import Path
from unittest import mock

import pytest
from tools.suites import __main__ as command
from tools.suites import advice, runner, slices
from tools.suites.catalog import LIST, Target, read_catalog

ROOT = Path(__file__).parents[3]
CATALOG = read_catalog(ROOT / LIST)
RECIPES = """\
a b:
\techo $@$(N) >> build/runs; [ ! -e build/fail-$@ ]
lock1 lock2:
\tmkdir build/lock; sleep 0.05; rmdir build/lock
meet1 meet2:
\ttouch build/$@; until [ -e build/meet1 -a -e build/meet2 ]; do sleep 0.01; done
edit:
\ttouch edited.py
hang:
\texec sleep 600
"""


def make_target(name, **keys):
    """Return a target of the Makefile in RECIPES."""
    return Target(name=name, level="release", description="", **{"minutes": 1} | keys)


def commit_all():
    """Commit every file of the current directory."""
    identity = ["-c", "user.name=Test", "-c", "user.email=test@example.org"]
    subprocess.run(["git", "add", "."], check=True)
    subprocess.run(["git", *identity, "commit", "--quiet", "-mTest"], check=True)


@pytest.fixture
def tree(tmp_path, monkeypatch):
    """Return a small repository, whose suites take no time."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("MAKEFLAGS", raising=False)
    monkeypatch.setattr(runner, "POLL_S", 0.002)
    subprocess.run(["git", "init", "--quiet", "--initial-branch=main"], check=True)
    (tmp_path / "build").mkdir()
    (tmp_path / ".gitignore").write_text("build\n")
    (tmp_path / "Makefile").write_text(RECIPES)
    commit_all()
    return tmp_path


def test_the_advice_names_only_paths_that_exist():
    """A moved file would otherwise silently end the advice for it."""
    paths = [each for target in CATALOG.targets for each in target.after]
    paths += [each for after in CATALOG.benchmarks.values() for each in after]
    assert [each for each in paths if not (ROOT / each).exists()] == []


@pytest.mark.parametrize(
    ("path", "expected", "unexpected"),
    [
        ("gateway/jmap/methods/emails.py", "SUITE=jmap-model MINUTES=1", "SUITE=imap-model"),
        ("gateway", "make bench NAME=pop3", "SUITE=sim"),
        ("tests/system/alerts/test_new.py", "SUITE=alerts", "SUITE=doctor"),
        ("tests/system/cluster/test_splitting.py", "SUITE=cluster", "SUITE=doctor"),
        ("sieve_notes.txt", "make lint test", "SUITE="),
        ("web/templates/login/code.html", "make test-changed", "make mutate"),
        ("wire/rights.py", "make mutate", "make bench"),
    ],
)
def test_the_advice_depends_on_the_changed_path(path, expected, unexpected):
    """A file counts for the directories above it, and a directory for everything in it."""
    text = "\n".join(advice.format_advice(CATALOG, [path]))
    assert expected in text
    assert unexpected not in text


def test_changes_include_commits_edits_and_new_files(tree):
    """The advice covers everything that a branch would add to main."""
    subprocess.run(["git", "switch", "--quiet", "--create", "topic"], check=True)
    (tree / "committed file.py").touch()
    commit_all()
    (tree / "Makefile").write_text("")
    (tree / "new.py").touch()
    assert sorted(advice.list_changed_paths(None)) == ["Makefile", "committed file.py", "new.py"]
    with pytest.raises(ValueError, match="no revision trunk here; set SINCE"):
        advice.list_changed_paths("trunk")


@pytest.mark.parametrize(
    ("entry", "message"),
    [
        ('level = "weekly"\nminutes = 1', "the level of a must be"),
        ('level = "commit"\nminutes = 1\nneed = "root"', "the suite a is invalid.*'need'"),
        ('level = "commit"\nminutes = 1\nvariants.b = {}\nvariants.a = {}', "a is used twice"),
    ],
)
def test_a_wrong_entry_is_named(tmp_path, entry, message):
    """A misspelled key or level cannot drop a suite from its level."""
    path = tmp_path / "suites.toml"
    path.write_text(f'[suites.a]\ndescription = ""\n{entry}\n')
    with pytest.raises(ValueError, match=message):
        read_catalog(path)


def test_outdated_targets_are_reported(tree, capsys):
    """`make lint` fails until `make generate` has followed a change of the list."""
    (tree / "tests").mkdir()
    (tree / LIST).write_text((ROOT / LIST).read_text())
    assert command.main(["generate"]) == 0
    assert command.main(["generate", "--check"]) == 0
    (tree / LIST).write_text((ROOT / LIST).read_text().replace("SEEDS=20 $", "SEEDS=25 $"))
    assert command.main(["generate", "--check"]) == 2
    assert "run `make generate`" in capsys.readouterr().err


def test_a_failed_command_fails_its_suite_but_not_the_next_command(tmp_path):
    """A recipe with several commands reports all of their results."""
    python = tmp_path / "python"
    python.write_text('#!/bin/sh\necho "$@"\ncase "$*" in *tests/system/backup*) exit 1; esac\n')
    python.chmod(0o755)
    words = ["make", "backup", "VENV=", f"BIN={tmp_path}"]
    result = subprocess.run(words, cwd=ROOT, capture_output=True, text=True, check=False)
    assert result.returncode != 0
    assert "test_split_model.py" in result.stdout


def test_release_suites_resume_only_on_the_same_commit(tree):
    """A passed suite is skipped, unless the tree is modified or has another commit."""

    def run():
        targets = [make_target("b"), make_target("a", variables="N=1", minutes=2)]
        return runner.SuiteRun(targets, jobs=1).run()

    (tree / "build/fail-a").touch()
    assert not run()
    (tree / "build/fail-a").unlink()
    assert run()
    assert (tree / "build/runs").read_text().split() == ["a1", "b", "a1"]
    (tree / "setup.py").touch()
    run()
    run()
    commit_all()
    run()
    assert (tree / "build/runs").read_text().split()[3:] == ["a1", "b"] * 3


@pytest.mark.usefixtures("tree")
def test_suites_run_together_unless_both_are_parallel():
    """Each `meet` waits for the other, and a `lock` fails beside the other."""
    parallel = [make_target(each, parallel=True) for each in ("lock1", "lock2", "meet1")]
    assert runner.SuiteRun([*parallel, make_target("meet2")], jobs=5).run()


def test_ci_trusts_no_earlier_result(tree):
    """Each run of CI executes its suites, even on the same commit."""
    assert runner.SuiteRun([make_target("a")], jobs=1, level="ci").run()
    (tree / "build/fail-a").touch()
    assert not runner.SuiteRun([make_target("a")], jobs=1, level="ci").run()


def test_every_nightly_suite_gets_a_turn_and_a_concerned_one_comes_first():
    """The same seed gives the same slices, and no suite runs twice at once."""
    names = set()
    for seed in range(200):
        chosen = [each.name for each in slices.choose_slices(CATALOG, [], seed)]
        assert len(set(chosen)) == slices.SLICES_PER_COMMIT
        names.update(chosen)
    assert names == {each.name for each in CATALOG.targets if each.level == "nightly"}
    paths = ["deploy/observability/alerts.yml"]
    assert slices.choose_slices(CATALOG, paths, 1)[0].name == "alerts"
    assert slices.choose_slices(CATALOG, paths, 1) == slices.choose_slices(CATALOG, paths, 1)


@pytest.mark.parametrize(
    ("keys", "expected"),
    [
        ({"run": ["$(PYTEST) a"], "minutes": 3}, ["PART=1/2 SEED=1", "PART=2/2 SEED=1"]),
        ({"run": ["$(PYTEST) a"], "minutes": 5, "variables": "N=1"}, ["N=1 SEED=1"]),
        ({"run": ["$(DRIVER) a"], "slices": ["SEEDS=2", "SEED=3"]}, ["SEEDS=2 SEED=1", "SEED=3"]),
    ],
)
def test_slices_are_short_and_seeded(keys, expected):
    """A long suite is divided, and a randomized one never draws its own seed."""
    assert slices.list_slices(make_target("a", **keys)) == expected


def test_no_result_counts_after_the_tree_has_changed(tree):
    """The suite may have run on either version."""
    with pytest.raises(runner.TreeChangedError):
        runner.SuiteRun([make_target("edit")], jobs=1).run()
    assert not list(tree.glob("build/test-release/*/*.result"))


def test_a_suite_that_hangs_fails(tree, monkeypatch):
    """It is stopped at the time limit."""
    monkeypatch.setattr(runner, "TIME_LIMIT_S", 0.02)
    monkeypatch.setattr(runner, "STOP_LIMIT_S", 1)
    assert not runner.SuiteRun([make_target("hang")], jobs=1).run()
    [result] = tree.glob("build/test-release/*/hang.result")
    assert "FAILED" in result.read_text()


@pytest.mark.parametrize(("interrupted_s", "has_passed"), [(None, True), (1, False)])
def test_only_an_uninterrupted_suite_passes(tmp_path, monkeypatch, interrupted_s, has_passed):
    """A program may end with the status 0 after SIGINT, without having run all its tests."""
    monkeypatch.setattr(runner, "_describe_tree", lambda: "commit")
    target = make_target("a")
    run = runner.SuiteRun([target], jobs=1)
    run._directory = tmp_path
    (tmp_path / "a.log").touch()
    run._record(runner.RunningSuite(target, mock.Mock(returncode=0), 0, interrupted_s), 0)
    assert run._has_passed(target) == has_passed


def test_ci_runs_the_commit_level_and_the_slices(monkeypatch):
    """CI would still pass if it left out either of them, or the slow tests of the changes."""
    run_suites = mock.Mock(return_value=0)
    monkeypatch.setattr(command, "_run_suites", run_suites)
    monkeypatch.setattr(command, "read_catalog", lambda: CATALOG)
    monkeypatch.setattr(slices, "list_recent_paths", list)
    command.main(["ci", "--seed=7"])
    targets = run_suites.call_args.args[0]
    expected = [each for each in CATALOG.targets if each.level == "commit"]
    expected += slices.choose_slices(CATALOG, [], 7)
    variables = {each.name: each.variables for each in targets}
    assert variables.keys() == {"slow-changed", *(each.name for each in expected)}
    assert variables["slow-units"].startswith("PART=")
    assert variables["costly"] == ""
