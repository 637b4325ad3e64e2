"""Tests of loading, checking and reloading the administrator's Sieve scripts."""

from __future__ import annotations

from pathlib import Path

import pytest
from typer.testing import CliRunner

from mailraft.cluster.cli import app
from mailraft.gateway.filtering.global_scripts import GlobalScripts, GlobalScriptSources


def list_before(scripts: GlobalScripts) -> list[str]:
    """Return the names of the scripts that run before the user's."""
    return [script.name for script in scripts.current.before]


async def test_only_a_valid_change_is_loaded(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """Scripts run in the order of their names. A faulty change is logged once and not used."""
    for name in ("2.sieve", "1.sieve", "1.svbin", ".#1.sieve"):
        (tmp_path / name).write_text("keep;")
    scripts = GlobalScripts(GlobalScriptSources([tmp_path], spam_to_junk=True))
    first = scripts.current
    assert list_before(scripts) == ["1.sieve", "2.sieve", "spam_to_junk"]
    await scripts.reload_if_changed()
    (tmp_path / "1.sieve").unlink()
    (tmp_path / "2.sieve").write_text("keep;\nkep;")
    for _ in range(2):
        await scripts.reload_if_changed()
    assert scripts.current is first
    assert "2.sieve: line 2, column 1" in scripts.reload_error
    assert caplog.text.count(scripts.reload_error) == 1
    (tmp_path / "2.sieve").write_text("discard;")
    await scripts.reload_if_changed()
    assert (list_before(scripts), scripts.reload_error) == (["2.sieve", "spam_to_junk"], "")


@pytest.mark.parametrize(
    ("line", "expected_text"),
    [
        ('sieve_before = "good.sieve"\nsieve_after = ["good.sieve"]', ""),
        ('sieve_before = ["absent.sieve"]', "absent.sieve: No such file"),
        ('sieve_after = ["."]', "bad.sieve: line 2, column 1"),
        ('sieve_after = ["latin1"]', "not valid UTF-8"),
        ('sieve_global_dir = "good.sieve"', "Not a directory"),
        ('sieve_time_zone = "Europe/Atlantis"', "must be the name of a time zone"),
    ],
)
def test_config_check_compiles_the_scripts(tmp_path: Path, line: str, expected_text: str) -> None:
    """Paths are relative to the settings file, and an error names the setting and the cause."""
    (tmp_path / "good.sieve").write_text("keep;")
    (tmp_path / "bad.sieve").write_text("keep;\nkep;")
    (tmp_path / "latin1").write_bytes(b"# \xe4\n")
    path = tmp_path / "gateway.toml"
    path.write_text(
        f'server = "127.0.0.1:1"\ninsecure = true\nlmtp_address = "127.0.0.1:0"\n{line}\n'
    )
    result = CliRunner().invoke(app, ["config", "check", str(path)])
    assert bool(result.exit_code) == bool(expected_text), result.output
    if expected_text:
        assert result.stderr.startswith(f"error: bad setting {line.split(maxsplit=1)[0]}")
        assert expected_text in result.stderr
