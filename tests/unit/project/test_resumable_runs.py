"""Tests that `make figures` resumes, and never mixes different code."""

import shutil
from unittest import mock

import pytest
from bench import figures
from bench.publish import __main__ as command
from bench.publish import measurement, pages
from bench.publish.catalog import PUBLISHED

ROOT, RESULTS = figures.ROOT, figures.RESULTS
# This stands in for every benchmark. It writes its result even if it then fails.
BENCHMARK = """
name=$1; case $3 in failovers) name=compare-$3;; esac
echo $name >> build/runs
echo "new, mailraft $(git rev-parse HEAD)." > "$BENCH_RESULTS_DIR/$name.md"
[ ! -e build/edit ] || echo edit >> setup.py
[ ! -e build/fail-$name ]
"""


def commit(path, text):
    """Write a file and commit it."""
    path.write_text(text)
    figures.run_git("add", ".")
    figures.run_git("-c", "user.name=Test", "-c", "user.email=test@example.org", "commit", "-mTest")


@pytest.fixture
def tree(tmp_path, monkeypatch):
    """Return a small repository in which the benchmarks take no time."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(figures, "ROOT", tmp_path)
    monkeypatch.setattr(figures, "RESULTS", tmp_path / "bench/results")
    monkeypatch.setattr(measurement, "COMMAND", ("sh", "-c", BENCHMARK, "sh"))
    monkeypatch.setattr(command, "list_missing", lambda _: [])
    monkeypatch.setattr(pages, "write_all", lambda: None)
    figures.RESULTS.mkdir(parents=True)
    (tmp_path / "build").mkdir()
    figures.run_git("init")
    commit(tmp_path / ".gitignore", "build\n")
    return tmp_path


def list_runs(tree):
    """Return the benchmarks that have been started, in order."""
    return (tree / "build/runs").read_text().split()


def test_figures_are_published_when_all_have_completed(tree):
    """Only a failed benchmark is repeated, even after a commit that changes the documentation."""
    (tree / "build/fail-imap").touch()
    assert command.main([]) == 1
    assert not list(figures.RESULTS.iterdir())
    (tree / "build/fail-imap").unlink()
    commit(tree / "CHANGELOG.md", "text")
    assert command.main([]) == 0
    assert list_runs(tree) == [*PUBLISHED, "imap"]
    assert {each.stem for each in figures.RESULTS.iterdir()} == set(PUBLISHED)


def test_durations_are_recorded_and_added(tree, monkeypatch, capsys):
    """The total includes a benchmark of which only the published result remains."""
    clock = mock.Mock(monotonic=mock.Mock(side_effect=[0, 90, 100, 250]))
    monkeypatch.setattr(measurement, "time", clock)
    assert command.main(["--only", "sieve", "--partial"]) == 0
    shutil.rmtree(tree / "build/figures")
    assert command.main(["--only", "imap", "--partial"]) == 0
    assert pages.RecordedResult("imap").duration_s == 150
    assert "total 4.0 min" in " ".join(capsys.readouterr().out.split())


def test_published_results_count_in_a_fresh_clone(tree):
    """A committed result is measured again only after a change to the product code."""
    assert command.main(["--only", "sieve", "--partial"]) == 0
    published = (figures.RESULTS / "sieve.md").read_text()
    (tree / "docs").mkdir()
    commit(tree / "docs/figures.md", "text")
    shutil.rmtree(tree / "build/figures")
    assert command.main(["--only", "sieve,imap", "--partial"]) == 0
    assert list_runs(tree) == ["sieve", "imap"]
    assert (figures.RESULTS / "sieve.md").read_text() == published
    commit(tree / "setup.py", "code")
    shutil.rmtree(tree / "build/figures")
    assert command.main(["--only", "sieve"]) == 0
    assert list_runs(tree) == ["sieve", "imap", "sieve"]


def test_a_published_result_satisfies_neither_a_trial_nor_a_restart(tree):
    """Both run the benchmark, and a restart stays in force until a run has completed."""
    assert command.main(["--only", "sieve", "--partial"]) == 0
    assert command.main(["--only", "sieve", "--quick"]) == 0
    (tree / "build/fail-sieve").touch()
    assert command.main(["--only", "sieve", "--restart"]) == 1
    assert command.main(["--only", "sieve"]) == 1
    assert list_runs(tree) == ["sieve"] * 4


@pytest.mark.parametrize("cause", ["product code", "machine", "modified"])
def test_other_conditions_are_refused(tree, monkeypatch, capsys, cause):
    """No benchmark starts on other code, on another machine, or in a modified tree."""
    assert command.main(["--only", "sieve"]) == 0
    if cause == "product code":
        commit(tree / "setup.py", "code")
    elif cause == "machine":
        monkeypatch.setattr(figures, "describe_machine", lambda: "another")
    else:
        (tree / "setup.py").touch()
    assert command.main([]) == 2
    assert cause in capsys.readouterr().err
    assert list_runs(tree) == ["sieve"]
    assert command.main(["--restart"]) == (2 if cause == "modified" else 0)


def test_processors_with_the_same_name_are_different_machines(tree, monkeypatch, capsys):
    """A hypervisor names several generations alike, so the family and the model count too."""
    cpuinfo = tree / "build/cpuinfo"
    monkeypatch.setattr(figures, "CPUINFO", cpuinfo)
    template = "cpu family\t: {}\nmodel\t\t: 1\nmodel name\t: AMD EPYC\n"
    cpuinfo.write_text(template.format(23))
    assert command.main(["--only", "sieve"]) == 0
    cpuinfo.write_text(template.format(26))
    assert command.main([]) == 2
    assert "(AMD EPYC, family 26, model 1)" in capsys.readouterr().err


def test_only_other_conditions_make_results_incomparable(tree):
    """The page warns after a change to the product, but not after one to the documentation."""
    for name, changed in (("sieve", "README.md"), ("imap", "setup.py")):
        assert command.main(["--only", name, "--partial"]) == 0
        commit(tree / changed, "text")
    shutil.rmtree(tree / "build/figures")
    assert command.main(["--only", "cold", "--partial"]) == 0
    sieve, imap, cold = map(pages.RecordedResult, ("sieve", "imap", "cold"))
    assert sieve.origin != imap.origin
    assert sieve.conditions == imap.conditions != cold.conditions


def test_the_pages_name_a_version_and_a_machine_without_the_commit(tree):
    """Otherwise, a set that is committed in parts would list the same machine for each result."""
    machine = "2 cores (AMD EPYC, family 26, model 2), Python 3.14.8"
    provenance = f"`make bench NAME=imap`, 2027-01-10, mailraft 1.1.0 (e35b162b9), {machine}.\n"
    (tree / "bench/results/imap.md").write_text(provenance)
    assert pages.RecordedResult("imap").version_and_machine == f"1.1.0, {machine}"


def test_only_valid_results_are_published(tree):
    """Neither a quick run nor a run during an edit counts, even for a partial publication."""
    assert command.main(["--quick", "--partial"]) == 0
    (tree / "build/edit").touch()
    assert command.main(["--only", "sieve"]) == 2
    (tree / "build/edit").unlink()
    (tree / "setup.py").unlink()
    assert command.main(["--only", "imap", "--partial"]) == 0
    assert [each.stem for each in figures.RESULTS.iterdir()] == ["imap"]


def test_a_single_benchmark_does_not_replace_a_published_result(tree, monkeypatch):
    """A published result is replaced only through the directory of `make figures`."""
    figures.write("imap", ["single"])
    figures.write("bulk", ["single"])
    monkeypatch.setenv(figures.DIRECTORY_VARIABLE, str(tree / "build"))
    figures.write("imap", ["collected"])
    assert not list(figures.RESULTS.iterdir())
    assert {each.stem for each in (tree / "build/results").iterdir()} == {"imap", "bulk"}
    assert (tree / "build/imap.md").read_text() == "collected\n"


def test_a_changed_result_outdates_its_pages_and_plot(tree):
    """The committed pages match the results, and the check notices a changed figure."""
    shutil.copytree(RESULTS, figures.RESULTS, dirs_exist_ok=True)
    assert pages.list_outdated() == []
    path = tree / "bench/results/compare.md"
    path.write_text(path.read_text().replace("messages/s | ", "messages/s | 1"))
    assert [each.stem for each in pages.list_outdated()] == ["README", "figures", "comparison"]


@pytest.mark.usefixtures("tree")
def test_the_page_names_a_benchmark_without_a_result():
    """The section of that benchmark and the list of sources both say so."""
    shutil.copytree(RESULTS, figures.RESULTS, dirs_exist_ok=True)
    (figures.RESULTS / "restore.md").unlink(missing_ok=True)
    page = pages.render_pages()[ROOT / "docs/figures.md"]
    assert "The benchmark `restore` has no published result yet." in page
    assert "`restore`" in page.partition("| not measured yet |")[2]


@pytest.mark.slow
def test_plots_are_deterministic():
    """Drawing a result twice gives the same SVG."""
    plots = pytest.importorskip("bench.publish.plots")
    result = pages.RecordedResult("growth")
    assert plots.draw(result) == plots.draw(result)
