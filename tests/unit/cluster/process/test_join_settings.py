"""Tests of the settings with which a node finds its cluster through seeds."""

import pytest

from mailraft.cluster.errors import SettingsError
from mailraft.cluster.process import settings

SHARED = {
    "join": ["mail-0.example.test:7400"],
    "data_dir": "data",
    "listen_address": "127.0.0.1:7400",
    "certs_folder": "certs",
    "shared_node_certificate": True,
}


@pytest.fixture
def load(tmp_path, monkeypatch):
    """Return a function that loads the shared settings, with changes, on the host Mail-3."""
    monkeypatch.setattr("socket.gethostname", lambda: "Mail-3.example.test")

    def load_changed(**changes):
        settings.dump(tmp_path / "node.toml", SHARED | changes)
        return settings.load(settings.NodeSettings, tmp_path / "node.toml")

    return load_changed


def test_the_host_name_distinguishes_nodes_with_one_file(load):
    """It determines the name and the address."""
    assert load().resolve_name() == "mail-3"
    assert load().resolve_address() == "mail-3:7400"
    assert load(advertise_address="{node_name}.test:1").resolve_address() == "mail-3.test:1"


def test_a_joining_node_asks_for_replicas_by_default(load):
    """The setting still turns this off."""
    assert load().resolve_auto_rebalance()
    assert not load(auto_rebalance=False).resolve_auto_rebalance()


def test_long_machine_names_stay_distinct(load):
    """Kubernetes allows 253 characters, and the cluster map 63."""
    hosts = {load(physical_host="a" * 100 + end).resolve_host() for end in "12"}
    assert [len(each) for each in hosts] == [63, 63]


@pytest.mark.parametrize(
    ("changes", "name"),
    [
        ({"join": []}, "map_file"),
        ({"join": [], "map_file": "map.json"}, "node"),
        ({"join": ["mail-0"]}, "join.0"),
        ({"map_file": "map.json"}, "join"),
        ({"insecure": True}, "join"),
        ({"node": 1}, "node"),
        ({"node_name": "Mail_1"}, "node_name"),
        ({"zone": "z" * 64}, "zone"),
        ({"initial_cluster_state": "new"}, "initial_cluster_state"),
        ({"shared_node_certificate": False}, "shared_node_certificate"),
        ({"advertise_address": "[::]:7400"}, "advertise_address"),
        ({"advertise_address": "{name}:7400"}, "advertise_address"),
    ],
)
def test_a_bad_setting_is_named(load, changes, name):
    """The node does not start with settings under which it could never join."""
    with pytest.raises(SettingsError, match=f"bad setting {name} in"):
        load(**changes)
