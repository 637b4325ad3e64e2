"""The settings of a gateway reach the Sieve extensions, or stop the gateway with their cause."""

import pytest

from mailraft.cluster.errors import SettingsError
from mailraft.cluster.process.gateway import load_filter_options
from mailraft.cluster.process.settings import GatewaySettings
from mailraft.sieve import Settings
from mailraft.sieve.scanners import Scanner


def load(**values):
    """Return the configuration of the extensions for settings without their prefix "sieve_"."""
    values = {f"sieve_{name}": value for name, value in values.items()}
    settings = GatewaySettings(server="127.0.0.1:7400", name="mx", insecure=True, **values)
    return load_filter_options(settings).settings


def test_the_defaults_are_those_of_the_interpreter():
    """A gateway without Sieve settings behaves as the interpreter does by default."""
    assert load() == Settings()


def test_each_setting_is_passed_on():
    """The position of a word in a list of text values is its result."""
    assert load(
        spamtest_status_header="X-Spam-Level",
        spamtest_status_type="strlen",
        spamtest_max_value=15,
        virustest_status_header="X-Scan",
        virustest_text_values=["clean", "", "", "", "infected"],
        editheader_forbid_add=["A"],
        editheader_forbid_delete=["B"],
        vacation_min_period_s=5,
        vacation_max_period_s=50,
    ) == Settings(
        spam_scanners=(Scanner("X-Spam-Level", "strlen", 15),),
        virus_scanners=(Scanner("X-Scan", "text", text_values={"clean": 1, "infected": 5}),),
        editheader_forbid_add=("A",),
        editheader_forbid_delete=("B",),
        vacation_min_period_s=5,
        vacation_max_period_s=50,
    )


@pytest.mark.parametrize(
    ("values", "cause"),
    [
        ({"spamtest_max_value": 5}, "sieve_spamtest_status_header: required"),
        ({"spamtest_status_header": "X-Score"}, "sieve_spamtest_.*maximum"),
        ({"virustest_status_header": "X: (", "virustest_text_values": ["a"]}, "regular expression"),
        ({"vacation_max_period_s": 1}, "must not exceed"),
    ],
)
def test_an_inconsistent_configuration_is_an_error(values, cause):
    """No setting is ignored silently."""
    with pytest.raises(SettingsError, match=cause):
        load(**values)
