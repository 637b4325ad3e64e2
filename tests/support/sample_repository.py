"""A small Git repository with code and tests, on which the tools for changes are tested."""

import os
import subprocess
import sys
import textwrap
from pathlib import Path

ROOT = Path(__file__).parents[2]


class SampleRepository:
    """A repository whose branch main has one commit with the given files."""

    def __init__(self, root: Path, files: dict[str, str]) -> None:
        self.root = root
        self.git("init", "--quiet", "--initial-branch=main")
        self.write(".gitignore", "build\n__pycache__\n.pytest_cache\n")
        self.write("pytest.ini", "[pytest]\nmarkers =\n slow\n nightly\n")
        for path, text in files.items():
            self.write(path, text)
        self.commit()

    def write(self, path: str, text: str) -> None:
        file = self.root / path
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(textwrap.dedent(text).lstrip("\n"))

    def edit(self, path: str, old: str, new: str) -> None:
        file = self.root / path
        assert old in file.read_text()
        file.write_text(file.read_text().replace(old, new))

    def git(self, *arguments: str) -> str:
        settings = ["user.name=Test", "user.email=test@example.org", "commit.gpgsign=false"]
        command = ["git", *(word for each in settings for word in ("-c", each)), *arguments]
        return subprocess.check_output(command, cwd=self.root, text=True)

    def commit(self) -> None:
        self.git("add", "--all")
        self.git("commit", "--quiet", "--allow-empty", "--message=Test")

    def run_python(self, *arguments: str) -> subprocess.CompletedProcess[str]:
        """Run Python here, with the tools of this project and without its pytest plugins."""
        variables = {"PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
        return subprocess.run(
            [sys.executable, *arguments],
            cwd=self.root,
            env=os.environ | variables,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            check=False,
        )
