"""Tests that the chart is released together with the product."""

import tomllib

from tidy import ROOT


def test_the_chart_has_the_version_of_the_product():
    """The default image of the chart has the tasks and the settings that the chart uses."""
    version = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["version"]
    lines = (ROOT / "deploy/helm/mailraft/Chart.yaml").read_text().splitlines()
    assert f"appVersion: {version}" in lines
    assert f"version: {version.replace('.dev', '-dev')}" in lines
