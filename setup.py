"""Builds the native core if a C++17 compiler is available, and adds the bill of materials.

See also pyproject.toml.
"""

import runpy
import shutil
from pathlib import Path

from setuptools import Extension, setup
from setuptools.command.bdist_wheel import bdist_wheel
from setuptools.command.build_ext import build_ext

# The core is a plain C library loaded by ctypes, so it needs no Python headers.
CORE = Extension(
    "mailraft.node.native.core.libcore",
    sources=["node/native/core/core.cpp"],
    depends=sorted(map(str, Path("node/native/core").rglob("*.h"))),
    # _GLIBCXX_ASSERTIONS enables bounds checks on strings and vectors.
    extra_compile_args=["-std=c++17", "-O2", "-g0", "-fvisibility=hidden", "-D_GLIBCXX_ASSERTIONS"],
    optional=True,
)


class BuildCore(build_ext):
    def build_extensions(self) -> None:
        built = Path(self.get_ext_fullpath(CORE.name))
        built.unlink(missing_ok=True)  # Never install a library from an earlier build.
        # An installation without a compiler can leave an earlier library in place, so the loader
        # compares this value.
        build_id = runpy.run_path("node/native/build_id.py")["build_id"]
        stamp = f'"{build_id(self.distribution.get_version())}"'
        CORE.define_macros = [("MAILRAFT_BUILD_ID", stamp)]
        super().build_extensions()
        if not built.exists():
            self.extensions = []  # Otherwise `pip install -e` fails to link the missing library.


class WheelWithSbom(bdist_wheel):
    """Puts the bill of materials where PEP 770 specifies, for which setuptools has no option."""

    def write_wheelfile(self, wheelfile_base: str, *args: str, **kwargs: str) -> None:
        super().write_wheelfile(wheelfile_base, *args, **kwargs)
        directory = Path(wheelfile_base, "sboms")
        directory.mkdir(exist_ok=True)
        shutil.copyfile("deploy/sbom/wheel.cdx.json", directory / "wheel.cdx.json")


setup(ext_modules=[CORE], cmdclass={"bdist_wheel": WheelWithSbom, "build_ext": BuildCore})
