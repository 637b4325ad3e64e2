"""Builds the native core where there is a C++17 compiler. All else is in pyproject.toml."""

import runpy
from pathlib import Path

from setuptools import Extension, setup
from setuptools.command.build_ext import build_ext

# A plain C library for ctypes, so it needs no headers of Python.
CORE = Extension(
    "mailraft.node.native.core.libcore",
    sources=["node/native/core/core.cpp"],
    depends=sorted(map(str, Path("node/native/core").rglob("*.h"))),
    # The last one checks each index into a string or a vector.
    extra_compile_args=["-std=c++17", "-O2", "-g0", "-fvisibility=hidden", "-D_GLIBCXX_ASSERTIONS"],
    optional=True,
)


class BuildCore(build_ext):
    def build_extensions(self) -> None:
        built = Path(self.get_ext_fullpath(CORE.name))
        built.unlink(missing_ok=True)  # that of another version must never be installed
        # An installation without a compiler can leave an earlier library in place, so the loader
        # compares this value.
        build_id = runpy.run_path("node/native/build_id.py")["build_id"]
        stamp = f'"{build_id(self.distribution.get_version())}"'
        CORE.define_macros = [("MAILRAFT_BUILD_ID", stamp)]
        super().build_extensions()
        if not built.exists():
            self.extensions = []  # else `pip install -e` fails to link it


setup(ext_modules=[CORE], cmdclass={"build_ext": BuildCore})
