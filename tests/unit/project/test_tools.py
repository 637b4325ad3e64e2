import re
from importlib import metadata

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

import feature_gates
import lock_entries
import releases
from releases import PENDING, Release

OLD = "<!-- release 0.1.0 commit: " + "a" * 40 + " -->"
NEW = f"<!-- release 0.2.0 commit: {PENDING} -->"


def test_a_release_is_known_once_its_commit_is_entered() -> None:
    """A release whose commit is still pending is skipped, and the previous release is used."""
    changelog = f"# Changelog\n\n## [0.2.0]\n\n{NEW}\n\n## [0.1.0]\n\n{OLD}\n"
    assert releases.parse_releases(changelog) == [
        Release("0.2.0", None),
        Release("0.1.0", "a" * 40),
    ]
    assert releases.find_last_release(changelog) == Release("0.1.0", "a" * 40)
    assert releases.find_last_release(NEW) is None


def test_a_release_is_not_upgraded_from_itself() -> None:
    """The upgrade tests of a release start from the one before, until the next version begins."""
    changelog = f"{NEW.replace(PENDING, 'b' * 40)}\n{OLD}\n"
    assert releases.find_previous_release(changelog, "0.2.0") == Release("0.1.0", "a" * 40)
    assert releases.find_previous_release(changelog, "0.3.0.dev0") == Release("0.2.0", "b" * 40)


def test_short_hash_is_rejected() -> None:
    """A release marker without a full commit hash is an error, and is not treated as pending."""
    with pytest.raises(ValueError, match=r"0\.1\.0"):
        releases.parse_releases("<!-- release 0.1.0 commit: abc123 -->")


def test_the_real_changelog_is_read() -> None:
    """The real CHANGELOG.md can be parsed, and its oldest release is 0.1.0."""
    assert releases.parse_releases(releases.CHANGELOG.read_text("utf-8"))[-1].version == "0.1.0"


def test_lock_entries_keep_their_hashes() -> None:
    """Entries that are extracted from the lock file keep their hashes, and unknown names fail."""
    wheel = "wheel==2 \\\n    --hash=sha256:11 \\\n    --hash=sha256:22\n"
    lock = f"a==1 \\\n    --hash=sha256:00\n    # via b\n{wheel}z==3\n"
    assert lock_entries.select_entries(lock, ["wheel"]) == wheel
    with pytest.raises(KeyError):
        lock_entries.select_entries(lock, ["setuptools"])


def test_the_real_lock_pins_the_build_tools() -> None:
    """The lock file pins exact versions of the build tools that `make venv` uses."""
    lock = lock_entries.LOCK.read_text("utf-8")
    assert lock_entries.select_entries(lock, ["setuptools", "wheel"]).count("==") == 2


@pytest.mark.parametrize("arguments", [["--all"], ["--extras", "gateway", "ldap"]])
def test_bonsai_is_left_out_where_it_cannot_be_compiled(
    arguments: list[str], monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """Without a wheel, a missing header or compiler removes only bonsai, with one notice."""
    monkeypatch.setattr("platform.machine", lambda: "aarch64")
    monkeypatch.setenv("CC", "true")
    lock_entries.main(arguments)
    complete = capsys.readouterr()
    bonsai = lock_entries.select_entries(lock_entries.LOCK.read_text("utf-8"), ["bonsai"])
    assert bonsai in complete.out
    assert complete.err == ""
    monkeypatch.setattr(lock_entries, "LDAP_HEADERS", ["no-such-header.h"])
    for compiler in ("cc", "no-such-compiler"):
        monkeypatch.setenv("CC", compiler)
        lock_entries.main(arguments)
        expected = complete.out.replace(bonsai, ""), lock_entries.LDAP_NOTICE + "\n"
        assert capsys.readouterr() == expected
    monkeypatch.setattr("platform.machine", lambda: "x86_64")
    lock_entries.main(arguments)
    assert capsys.readouterr() == complete


def test_all_entries_of_the_lock_are_installed(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """`make venv` and `make site` install every line of the lock file, with hashes and markers."""
    monkeypatch.setenv("CC", "true")
    lock_entries.main(["--all"])
    lock_entries.main(["--site"])
    lines = lock_entries.LOCK.read_text("utf-8").splitlines()
    expected = [line for line in lines if not line.lstrip().startswith("#")]
    entries = re.split(r"\n(?! )", capsys.readouterr().out.strip())
    assert sorted(entries) == sorted(re.split(r"\n(?! )", "\n".join(expected)))


def test_required_packages_are_selected() -> None:
    """Selecting extras includes their transitive dependencies, but no test-only packages."""
    pyproject = """
[project]
name = "us"
dependencies = ["base>=1,<2"]
[project.optional-dependencies]
router = ["serve[x]>=1; sys_platform != 'win32'"]
node = ["us[router]", "store==3"]
test = ["us[node]", "check"]
"""
    lock = "".join(
        f"{name}==1 \\\n    --hash=sha256:00\n{via}"
        for name, via in [
            ("base", "    # via us (pyproject.toml)\n"),
            ("check", "    # via us (pyproject.toml)\n"),
            ("deep", "    # via\n    #   check\n    #   low\n"),
            ("low", "    # via serve\n"),
            ("serve", "    # via us (pyproject.toml)\n"),
            ("store", ""),
            ("tests-only", "    # via check\n"),
        ]
    )
    assert lock_entries.find_required(lock, pyproject, ["router"]) == [
        "base",
        "deep",
        "low",
        "serve",
    ]
    assert "store" in lock_entries.find_required(lock, pyproject, ["node"])
    assert "via" not in lock_entries.select_entries(lock, ["deep", "low"])


def test_the_real_install_is_complete() -> None:
    """The packages that deploy/install.sh installs include every dependency that they declare."""
    lock, pyproject = (
        path.read_text("utf-8") for path in (lock_entries.LOCK, lock_entries.PYPROJECT)
    )
    names = lock_entries.find_required(lock, pyproject, ["node", "cli"])
    assert not {"pytest", "mypy", "locust"} & set(names)
    for name in names:
        try:
            requirements = [Requirement(each) for each in metadata.requires(name) or []]
        except metadata.PackageNotFoundError:
            continue  # The package is for another platform.
        for each in requirements:
            if each.marker is None or each.marker.evaluate({"extra": ""}):
                assert canonicalize_name(each.name) in names, f"{name} needs {each}"


def test_closed_feature_levels_cannot_change():
    """A constant or a field that is new at a closed level, or that has moved, fails the lint."""
    source = """
LEVEL = {level}
OLD = {old}
{addition}
GATED: Mapping[str, int] = MappingProxyType({{"a.B.old": OLD, {entry}}})
"""
    before = feature_gates.parse_gates(source.format(level=8, old=8, addition="", entry=""))

    def list_reported(old=8, addition="", entry=""):
        text = source.format(level=10, old=old, addition=addition, entry=entry)
        problems = feature_gates.find_level_changes(before, feature_gates.parse_gates(text), 9)
        return [each.split()[0] for each in problems]

    assert list_reported(addition="NEW = 10", entry='"a.B.new": NEW') == []
    assert list_reported(addition="NEW = 9") == ["NEW"]
    assert list_reported(addition="NEW: Final = OLD") == ["NEW"]
    assert list_reported(addition="NEW = 1000") == ["NEW"]
    assert list_reported(entry='"a.B.new": OLD') == ["a.B.new"]
    assert list_reported(old=10) == ["OLD", "a.B.old"]
