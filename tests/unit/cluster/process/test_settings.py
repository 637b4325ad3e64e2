"""Tests of loading process settings from a TOML file and the environment."""

from pathlib import Path

import pytest

from mailraft.cluster.control.topology.addresses import is_loopback
from mailraft.cluster.errors import ExitCode, SettingsError
from mailraft.cluster.process import settings
from mailraft.cluster.process.settings import NodeSettings, RouterSettings

NODE = {"node": 1, "data_dir": "data", "listen_address": "127.0.0.1:7401", "map_file": "map.json"}


def _write_settings(directory: Path, **changes: object) -> Path:
    values = {**NODE, "insecure": True, **changes}
    path = directory / "node.toml"
    settings.dump(path, {name: value for name, value in values.items() if value is not None})  # type: ignore[misc]
    return path


def test_a_file_is_read(tmp_path: Path) -> None:
    """Paths in a settings file are relative to that file, and omitted settings have their
    defaults.
    """
    loaded = settings.load(NodeSettings, _write_settings(tmp_path))
    assert loaded.node == 1
    assert loaded.data_dir == tmp_path / "data"
    assert loaded.map_file == tmp_path / "map.json"
    assert loaded.log_level == "info"


def test_the_environment_overrides_the_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A MAILRAFT_* environment variable takes precedence over the file."""
    monkeypatch.setenv("MAILRAFT_LISTEN_ADDRESS", "127.0.0.1:9")
    monkeypatch.setenv("MAILRAFT_LOG_LEVEL", "debug")
    loaded = settings.load(NodeSettings, _write_settings(tmp_path))
    assert (loaded.listen_address, loaded.log_level) == ("127.0.0.1:9", "debug")


@pytest.mark.parametrize(
    ("variable", "value", "expected"),
    [
        ("MAILRAFT_JOIN", "a:7400,b:7400", "join in the environment: .* must be JSON"),
        ("MAILRAFT_JOIN", '["a"]', "join.0 in MAILRAFT_JOIN: must be HOST:PORT"),
        ("MAILRAFT_LISTEN_ADDRESS", "7400", "listen_address in MAILRAFT_LISTEN_ADDRESS: must be"),
    ],
)
def test_an_invalid_variable_is_not_attributed_to_the_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, variable: str, value: str, expected: str
) -> None:
    """The error names the setting, and says that its value comes from the environment."""
    monkeypatch.setenv(variable, value)
    with pytest.raises(SettingsError, match=expected):
        settings.load(NodeSettings, _write_settings(tmp_path))


def test_settings_can_come_only_from_the_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    """All settings can come from the environment, so a container needs no file."""
    monkeypatch.setenv("MAILRAFT_LISTEN_ADDRESS", "127.0.0.1:9")
    monkeypatch.setenv("MAILRAFT_MAP_FILE", "m")
    monkeypatch.setenv("MAILRAFT_INSECURE", "true")
    assert settings.load(RouterSettings, None).map_file == Path("m")


@pytest.mark.parametrize(
    ("changes", "expected_text"),
    [
        ({"listen_address": None}, "bad setting listen_address in {}: is not set"),
        ({"listen_address": "7401"}, "bad setting listen_address in {}: must be HOST:PORT"),
        ({"listen_address": "::1:7401"}, "bad setting listen_address in {}: must be HOST:PORT"),
        ({"listen_address": "h:70000"}, "bad setting listen_address in {}: the port must be"),
        ({"node": 0}, "bad setting node in {}: "),
        ({"node": "two"}, "bad setting node in {}: "),
        ({"log_level": "loud"}, "bad setting log_level in {}: "),
        ({"data_dri": "x"}, "bad setting data_dri in {}: unknown setting"),
        ({"insecure": False}, "bad setting certs_folder in {}: required unless insecure"),
        ({"listen_address": "10.0.0.1:7"}, "bad setting insecure in {}: allowed only if"),
        ({"peer_address": "10.0.0.1:7"}, "bad setting peer_address in {}: must be a loopback"),
        ({"cold_key_file": "k"}, "bad setting cold_url in {}: required if cold_key_file"),
        ({"cold_url": "https://b"}, "bad setting cold_url in {}: expected s3://"),
        ({"cold_url": "s3://b/p"}, "bad setting cold_key_file in {}: required"),
        (
            {"cold_url": "s3://b/p", "cold_key_file": "k", "cold_endpoint": "host"},
            "bad setting cold_endpoint in {}: must begin with",
        ),
        ({"block_cache_bytes": 5}, "bad setting block_cache_bytes in {}: "),
    ],
)
def test_a_bad_setting_is_named(
    tmp_path: Path, changes: dict[str, object], expected_text: str
) -> None:
    """The error is one line that names the setting, the file and the problem."""
    path = _write_settings(tmp_path, **changes)
    with pytest.raises(SettingsError) as caught:
        settings.load(NodeSettings, path)
    assert caught.value.message.startswith(expected_text.format(path))
    assert "\n" not in caught.value.message
    assert caught.value.exit_code == ExitCode.USAGE


@pytest.mark.parametrize(
    ("content", "what"), [(b"node = ", "is not valid TOML"), (b"\xff\xfe", "is not UTF-8")]
)
def test_a_file_that_is_not_toml(tmp_path: Path, content: bytes, what: str) -> None:
    """A settings file that is not valid TOML or UTF-8 is rejected with its name."""
    path = tmp_path / "node.toml"
    path.write_bytes(content)
    with pytest.raises(SettingsError, match=rf"node\.toml {what}"):
        settings.load(NodeSettings, path)


def test_a_missing_file(tmp_path: Path) -> None:
    """A missing settings file is reported with its name."""
    with pytest.raises(SettingsError, match=r"cannot read .*nothing\.toml: No such file"):
        settings.load(NodeSettings, tmp_path / "nothing.toml")


def test_dumped_settings_can_be_loaded(tmp_path: Path) -> None:
    """Quotes, backslashes, control characters and non-ASCII in paths survive the file."""
    odd = 'a "quoted" \\ path\twith é'
    path = _write_settings(tmp_path, data_dir=odd)
    assert settings.load(NodeSettings, path).data_dir == tmp_path / odd


@pytest.mark.parametrize(
    ("address", "loopback"),
    [
        ("127.0.0.1:1", True),
        ("127.8.8.8:1", True),
        ("[::1]:1", True),
        ("localhost:1", True),
        ("0.0.0.0:1", False),
        ("[::]:1", False),
        ("10.1.2.3:1", False),
        ("localhost.example.org:1", False),
    ],
)
def test_loopback_addresses(address: str, loopback: bool) -> None:
    """Only addresses that other machines cannot reach count as loopback and may be used without
    TLS.
    """
    assert is_loopback(address) is loopback
