"""Write the golden samples of the version in development, serialized by the current code.

The version is the one in pyproject.toml without its ".dev" suffix. Data written by a release must
stay readable, so released samples are never rewritten. A sample is written only if no earlier
version already has an identical one.
"""

from __future__ import annotations

import sys
import tomllib
from pathlib import Path

ROOT = Path(__file__).parents[2]
sys.path[:0] = [str(ROOT / "tests" / "support"), str(ROOT / "tools")]

from golden_samples import (  # noqa: E402
    GOLDEN_DIRECTORY,
    build_sample,
    get_sample_paths,
    list_stored_types,
    to_hex,
    to_text,
)
from releases import CHANGELOG, parse_releases  # noqa: E402


def read_unreleased_version() -> str:
    """Return the unreleased version, whose samples may still change."""
    version: str = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["version"]
    version = version.partition(".dev")[0]
    if version in {release.version for release in parse_releases(CHANGELOG.read_text("utf-8"))}:
        raise SystemExit(f"{version} is already released; set the next version in pyproject.toml")
    return version


def main() -> None:
    """Write the samples that are new or have changed."""
    version = read_unreleased_version()
    earlier = {path.name for path in GOLDEN_DIRECTORY.iterdir() if path.is_dir()} - {version}
    for kind in list_stored_types():
        message = build_sample(kind)
        wanted = to_hex(message), to_text(message)
        older = [get_sample_paths(name, kind)[0] for name in sorted(earlier)]
        if any(path.exists() and path.read_text() == wanted[0] for path in older):
            continue
        for path, content in zip(get_sample_paths(version, kind), wanted, strict=True):
            if path.exists() and path.read_text() == content:
                continue
            path.parent.mkdir(exist_ok=True)
            path.write_text(content)
            print(f"wrote {path.relative_to(ROOT)}")


if __name__ == "__main__":
    main()
