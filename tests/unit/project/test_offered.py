from pathlib import Path

from offered import list_public_interface

RELEASES = sorted((Path(__file__).parents[2] / "data" / "offered").glob("*.txt"))


def test_released_interfaces_still_exist():
    """Every released command, flag, client name and argument, setting, metric and label exists."""
    assert RELEASES
    current, missing = list_public_interface(), []
    for release in RELEASES:
        for line in release.read_text("utf-8").splitlines():
            name, parts = line.split(":")
            if name in current:
                missing += [
                    f"{name}: {part}" for part in parts.split() if part not in current[name]
                ]
            else:
                missing.append(name)
    assert not missing, "\n".join(missing)
