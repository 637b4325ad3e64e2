"""Tests the bills of materials in deploy/sbom, and how the wheel and the bundles receive them.

The suites `image` and `hosts` compare them with real installations.
"""

import json
import os
import re
import shutil
import subprocess
import sys
import tomllib
import zipfile
from importlib import metadata, resources

import jsonschema_rs
import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

import gen_sbom
import lock_entries
from lock_entries import ROOT
from mailraft.cluster.errors import ClusterError
from mailraft.cluster.setup import program, sbom
from mailraft.cluster.setup.host_bundle import STANDARD_EXTRAS

LOCK = lock_entries.LOCK.read_text("utf-8")
PYPROJECT = lock_entries.PYPROJECT.read_text("utf-8")
PROJECT = tomllib.loads(PYPROJECT)["project"]
ARTIFACTS = {each.name: each for each in gen_sbom.list_artifacts()}


def read_document(name):
    """Return the committed document of an artifact."""
    return json.loads((gen_sbom.DIRECTORY / f"{name}.cdx.json").read_text("utf-8"))


def validate(document):
    """Check a document against the schema of CycloneDX 1.6, and check its references."""
    # The library's own validator would add more than ten packages to the lock file.
    directory = resources.files("cyclonedx.schema") / "_res"

    def read_schema(uri):
        return json.loads((directory / uri.rpartition("/")[2]).read_text("utf-8"))

    schema = read_schema("bom-1.6.SNAPSHOT.schema.json")
    jsonschema_rs.validate(schema, document, retriever=read_schema, validate_formats=True)
    references = {"mailraft", *(each["bom-ref"] for each in document["components"])}
    graph = {each["ref"]: each.get("dependsOn", []) for each in document["dependencies"]}
    assert set(graph) == references
    assert set().union(*graph.values()) == references - {"mailraft"}


def list_requirements(name, extra):
    """Return what a package requires on this machine with one extra, or with "" for none."""
    if name == "mailraft":
        texts = PROJECT["optional-dependencies"][extra] if extra else PROJECT["dependencies"]
    elif name == "bonsai":
        texts = []  # It requires nothing, and is installed only where it can be compiled.
    else:
        texts = metadata.requires(name) or []
    requirements = map(Requirement, texts)
    return [
        each for each in requirements if not each.marker or each.marker.evaluate({"extra": extra})
    ]


def resolve(extras):
    """Return the packages that pip would install, from their own metadata and not the lock file."""
    pending = {("mailraft", extra) for extra in ("", *extras)}
    visited = set()
    while pending:
        name, extra = pending.pop()
        visited.add((name, extra))
        for requirement in list_requirements(name, extra):
            required = canonicalize_name(requirement.name)
            pending |= {(required, each) for each in ("", *requirement.extras)} - visited
    return {name for name, _ in visited} - {"mailraft"}


@pytest.mark.parametrize("name", ARTIFACTS)
def test_a_document_is_valid_and_agrees_with_the_lock_file(name):
    """Each component has the version of its entry, and a matching package URL."""
    document = read_document(name)
    validate(document)
    assert document["metadata"]["component"]["version"] == PROJECT["version"]
    for component in document["components"]:
        entry = lock_entries.select_entries(LOCK, [component["name"]])
        assert entry.startswith(f"{component['name']}=={component['version']} ")
        assert component["purl"] == f"pkg:pypi/{component['name']}@{component['version']}"


@pytest.mark.parametrize("name", ARTIFACTS)
def test_a_document_lists_exactly_what_its_extras_require(name):
    """No test tool and no package for another system is listed, and no dependency is missing."""
    artifact = ARTIFACTS[name]
    listed = {each["name"] for each in read_document(name)["components"]}
    assert listed == {*resolve(artifact.extras), *artifact.build_tools}


def test_the_documents_are_current():
    """The generator reproduces the committed files."""
    assert gen_sbom.main(["--check"]) == 0


@pytest.mark.parametrize(
    ("module", "constant", "old", "new", "outdated"),
    [
        (lock_entries, "LOCK", "\nrocksdict==", "\nrocksdict==1", ["bundle", "image"]),
        (gen_sbom, "CONTAINERFILE", " tracing ", " ", ["image"]),
    ],
    ids=["pin", "extra"],
)
def test_an_outdated_document_is_reported(
    module, constant, old, new, outdated, tmp_path, monkeypatch, capsys
):
    """The check of `make lint` fails after a change of a pin or of the image's extras."""
    changed = tmp_path / "changed"
    changed.write_text(getattr(module, constant).read_text("utf-8").replace(old, new))
    monkeypatch.setattr(module, constant, changed)
    assert gen_sbom.main(["--check"]) == 1
    assert re.findall(r"(\w+)\.cdx\.json is out of date", capsys.readouterr().err) == outdated


def build_program(directory, monkeypatch, files):
    """Return the members of a program from this checkout, whose wheels are these empty files."""

    def write_wheels(_work, _extras, wheels):
        (wheels / "sources").mkdir(parents=True)
        for name in ("mailraft-1-py3-none-linux_x86_64.whl", *files):
            (wheels / name).touch()

    monkeypatch.setattr(program, "_build_wheels", write_wheels)
    monkeypatch.setattr(program, "_iter_source_files", lambda _: [sbom.SOURCE])
    selected = program.select(directory, PROJECT["version"], STANDARD_EXTRAS, ROOT)
    program.build(selected)
    return selected.read_members()


@pytest.mark.parametrize("extras", [[], ["tracing"], ["ldap"]])
def test_a_bundle_lists_only_its_own_packages(extras, tmp_path, monkeypatch):
    """The optional packages appear only in the document of a bundle that contains them."""
    names = resolve([*STANDARD_EXTRAS, *extras])
    components = [each for each in read_document("bundle")["components"] if each["name"] in names]
    files = []
    for component in components:
        stem = f"{component['name'].replace('-', '_')}-{component['version']}"
        is_source = component["name"] == "bonsai"
        files.append(f"sources/{stem}.tar.gz" if is_source else f"{stem}-py3-none-any.whl")
    document = json.loads(build_program(tmp_path, monkeypatch, files)["program/sbom.cdx.json"])
    validate(document)
    assert document["components"] == components


@pytest.mark.parametrize("package", ["idna-0.1", "unknown-1.0"])
def test_a_bundle_is_not_built_with_an_outdated_document(package, tmp_path, monkeypatch):
    """A package or a version that the document lacks stops the build, which names the remedy."""
    with pytest.raises(ClusterError, match=f"does not list {package.replace('-', ' ')}") as caught:
        build_program(tmp_path, monkeypatch, [f"{package}-py3-none-any.whl"])
    assert "make sbom" in caught.value.hint
    assert list(tmp_path.iterdir()) == []


@pytest.mark.slow
def test_the_wheel_contains_its_document(tmp_path):
    """A wheel that is built from the files that `mailraft setup` copies follows PEP 770."""
    source = tmp_path / "source"
    for name in program._iter_source_files(ROOT):
        (source / name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copyfile(ROOT / name, source / name)
    command = [sys.executable, "-m", "pip", "wheel", "--no-deps", "--no-build-isolation", source]
    # Without a compiler, the build skips the native core, which would take most of the time.
    environment = os.environ | {"CC": "false", "CXX": "false"}
    subprocess.run(command, cwd=tmp_path, env=environment, check=True)
    [wheel] = tmp_path.glob("*.whl")
    dist_info = f"mailraft-{PROJECT['version']}.dist-info"
    with zipfile.ZipFile(wheel) as archive:
        assert json.loads(archive.read(f"{dist_info}/sboms/wheel.cdx.json")) == read_document(
            "wheel"
        )
        assert b"/sboms/wheel.cdx.json," in archive.read(f"{dist_info}/RECORD")
