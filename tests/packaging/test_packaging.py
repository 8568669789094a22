"""What the distributions say about themselves is true of the tree, and they say the same."""

from __future__ import annotations

import re
import subprocess
import sys
from itertools import chain
from pathlib import Path
from typing import Any

import pytest
from packaging.markers import Environment, default_environment
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from raftkv_core.hookspecs import ExtensionPlugin
from raftkv_core.registry import Registry
from tools.packaging.distributions import client, product
from tools.testing.interpreters import SUPPORTED, dotted

if sys.version_info >= (3, 11):
    import tomllib
else:
    import tomli as tomllib

ROOT = Path(__file__).resolve().parents[2]
CORE = product(ROOT)
FOLDERS = sorted(path.parents[1] for path in ROOT.glob("plugins/*/raftkv_*/__init__.py"))
CLIENT = client(ROOT)
EACH = pytest.mark.parametrize("distribution", [CORE, CLIENT], ids=lambda each: each.name)
EACH_PYTHON = pytest.mark.parametrize("version", [dotted(version) for version in SUPPORTED])


def pins(version: str) -> dict[str, str]:
    lines = (ROOT / f"constraints/py{version}.txt").read_text().splitlines()
    split = (line.split("==") for line in lines if not line.startswith("#"))
    return {canonicalize_name(name): release for name, release in split}


def environment(version: str) -> Environment:
    """The markers as that Python on Linux sees them."""
    values = default_environment()
    values.update(python_version=version, python_full_version=f"{version}.0", sys_platform="linux")
    return values


def test_client_has_no_dependencies() -> None:
    """Its own distribution is of the product's version and sources, and brings no other with it."""
    assert CLIENT.version == CORE.version
    assert CLIENT.project["dependencies"] == []
    extras = dict(CLIENT.project["optional-dependencies"])
    assert set(extras.pop("cli")) <= set(CORE.project["dependencies"])
    assert extras.items() <= CORE.project["optional-dependencies"].items()
    assert CLIENT.packages == {name: folder for name, folder in CORE.packages.items() if name in CLIENT.packages}
    assert {path.parent for path in CLIENT.directory.rglob("*.py")} == set(CLIENT.packages.values())


@pytest.mark.parametrize("folder", FOLDERS, ids=lambda each: each.name)
def test_plugin_package_name_matches_its_folder(folder: Path) -> None:
    """plugins/X has the package raftkv_X, which comes with the product, a README and tests."""
    assert CORE.packages[f"raftkv_{folder.name}"] == folder / f"raftkv_{folder.name}"
    assert f"raftkv_{folder.name}.plugin" in CORE.project["entry-points"]["raftkv.v1"].values()
    assert (folder / "README.md").is_file()
    assert list((folder / "tests").glob("test_*.py"))


@pytest.mark.parametrize("package", CORE.roots)
def test_declared_packages_match_the_source_tree(package: str) -> None:
    """Every folder with modules is named in `packages`, is a package with types, and nothing else is named."""
    tree = CORE.roots[package]
    folders = {path.parent for path in tree.rglob("*.py")}
    assert [folder for folder in folders if not (folder / "__init__.py").exists()] == []
    assert {folder for name, folder in CORE.packages.items() if name.partition(".")[0] == package} == folders
    assert (tree / "py.typed").is_file()


@EACH
def test_metadata_is_declared(distribution: Any) -> None:
    """Each is for Python 3.10 and newer, under the MIT licence, with a readme."""
    assert (distribution.directory / "LICENSE").read_text() == (ROOT / "LICENSE").read_text()
    assert distribution.project["requires-python"] == f">={dotted(SUPPORTED[0])}"
    assert distribution.project["license"] == "MIT"
    assert distribution.project["readme"] == "README.md"
    assert distribution.project["description"]


def test_classifiers_name_the_supported_pythons() -> None:
    """What the index shows is what the matrix tests."""
    shown = re.findall(r"Python :: (3\.\d+)", " ".join(CORE.project["classifiers"]))
    assert shown == [dotted(version) for version in SUPPORTED]


def test_requirements_txt_contains_only_the_editable_install() -> None:
    """`pip install -r requirements.txt` installs the repository, and so everything."""
    assert (ROOT / "requirements.txt").read_text().splitlines() == ["-e ."]


@pytest.mark.parametrize("installer", ["Dockerfile", "raftkv_ops/init/templates/install.sh"])
def test_deployments_install_the_extras_of_every_plugin(installer: str) -> None:
    """Selecting a shipped plugin then needs no further installation."""
    [extras] = re.findall(r"[.}]\[([a-z,]+)\]", (ROOT / installer).read_text())
    ours = [row.descriptor for row in Registry.discover().rows if row.distribution == CORE.name]
    required = {remedy for each in ours if isinstance(each, ExtensionPlugin) for remedy in each.requires.values()}
    assert {each for extra in extras.split(",") for each in CORE.project["optional-dependencies"][extra]} == required


def test_imports_of_every_package_are_checked() -> None:
    """A new plugin cannot be forgotten by import-linter."""
    linter = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["importlinter"]
    assert set(linter["root_packages"]) == CORE.roots.keys()


@EACH_PYTHON
def test_constraints_are_plain_pins(version: str) -> None:
    """A pin is `name==version`: no URL, no path, no option, so it works with any index."""
    header, *lines = (ROOT / f"constraints/py{version}.txt").read_text().splitlines()
    assert header == "# Chosen by `make constraints`; not edited by hand."
    assert [line for line in lines if not re.fullmatch(r"[a-z0-9-]+==[0-9][0-9a-z.]*", line)] == []


@EACH_PYTHON
def test_constraints_pin_every_dependency(version: str) -> None:
    """Every dependency, of users and of developers, is pinned to a release that satisfies it."""
    groups = tomllib.loads((ROOT / "pyproject.toml").read_text())["dependency-groups"]
    asked = [each for group in groups.values() for each in group if isinstance(each, str)]
    asked += [*CORE.project["dependencies"], *chain(*CORE.project["optional-dependencies"].values())]
    pinned = pins(version)
    for requirement in map(Requirement, asked):
        name = canonicalize_name(requirement.name)
        if requirement.marker and not requirement.marker.evaluate(environment(version)):
            continue
        assert name in pinned, f"{name} is not pinned: run `make constraints`"
        assert requirement.specifier.contains(pinned[name]), f"{name}: run `make constraints`"


@pytest.mark.parametrize("name", [".ci/run", "tools/venv.sh"])
def test_scripts_are_executable(name: str) -> None:
    """The scripts have their executable bits in a fresh clone."""
    assert (ROOT / name).stat().st_mode & 0o111 == 0o111


def test_ci_runs_make_check() -> None:
    """`.ci/run` is `make check` and nothing else of weight."""
    lines = (ROOT / ".ci/run").read_text().splitlines()
    assert [line for line in lines if line and not line.startswith("#")] == [
        "set -euo pipefail",
        'cd "$(dirname "${BASH_SOURCE[0]}")/.."',
        "exec make check",
    ]


def test_no_tracked_file_exceeds_two_megabytes() -> None:
    """Every clone pays for a large file, so recorded data must be compressed."""
    listed = subprocess.run(["git", "ls-files", "-z"], cwd=ROOT, capture_output=True, text=True, check=True).stdout
    files = [path for name in listed.split("\0") if (path := ROOT / name).is_file()]
    assert ROOT / "README.md" in files
    assert [path for path in files if path.stat().st_size > 2_000_000] == []
