from pathlib import Path

from offered import offered

RELEASES = sorted((Path(__file__).parents[2] / "data" / "offered").glob("*.txt"))


def test_released_interfaces_still_exist():
    """Every released command, flag, client name and argument, setting, metric and label exists."""
    assert RELEASES
    today, gone = offered(), []
    for release in RELEASES:
        for line in release.read_text("utf-8").splitlines():
            name, parts = line.split(":")
            if name in today:
                gone += [f"{name}: {part}" for part in parts.split() if part not in today[name]]
            else:
                gone.append(name)
    assert not gone, "\n".join(gone)
