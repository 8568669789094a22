"""Build settings that pyproject.toml cannot express. A wheel with the sidecar's program is for one kind of machine,
and the wheel contains the client under other names than the client's own distribution.

`make sidecar` builds the program. If it exists and matches the sources, the wheel includes it. Otherwise the wheel
fits any machine and includes the sources, and the consensus engine "sidecar" builds the program at its first start.
Editable installations use the existing program, and the client in its own folder.

For another processor, `make dist` passes `--plat-name`, and that processor's program in SIDECAR_PROGRAM.
"""

from __future__ import annotations

import os
import shutil
import sys
from collections.abc import Iterable, Iterator
from pathlib import Path

from setuptools import Distribution, setup
from setuptools.command.bdist_wheel import bdist_wheel

ROOT = Path(__file__).resolve().parent
PLUGIN = ROOT / "plugins" / "consensus_sidecar_grpc"
PACKAGE = "raftkv_consensus_sidecar_grpc"
PROGRAM = PLUGIN / PACKAGE / "bin" / "raftkv-sidecar"
CLIENT = "raftkv_client"
VERSION = f"{CLIENT}/VERSION"
SOURCES = (
    VERSION,
    "tools/__init__.py",
    "tools/go/*.py",
    "tools/sidecar.py",
    "plugins/consensus_sidecar_grpc/packing.py",
    "plugins/consensus_sidecar_grpc/sidecar/**/*.go",
    "plugins/consensus_sidecar_grpc/sidecar/go.*",
)
"""Sources of the program and of the tools that build it. The wheel has them in the same folder structure."""
EXAMPLE_FILES = ("*.md", "*.py", "*.toml", "tox.ini", "raftkv_*/*.py", "tests/*.py")
"""What `raftkv plugins new` copies from each example that has a tox.ini (raftkv_server/cli/plugin_project.py)."""
sys.path.insert(0, str(PLUGIN))

from packing import faults, stamp_of  # noqa: E402 - found through the path above


def copy_files(source: Path, patterns: Iterable[str], folder: Path) -> None:
    """Copy the matching files, except Go's tests, in the same folder structure."""
    for path in (path for pattern in patterns for path in source.glob(pattern)):
        if not path.name.endswith("_test.go"):
            copy = folder / path.relative_to(source)
            copy.parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(path, copy)


class Product(Distribution):
    def missing(self) -> list[str]:
        """Return why the program cannot be packed; empty if it can."""
        return faults(PROGRAM, PLUGIN / "sidecar", (ROOT / VERSION).read_text().strip())

    def has_ext_modules(self) -> bool:
        """Return whether the wheel has the program, which ties it to a platform as a compiled module would."""
        return not self.missing()

    def iter_distribution_names(self) -> Iterator[str]:
        """Yield the importable names for `importlib.metadata`: the client is a module in the wheel, not a package."""
        yield from super().iter_distribution_names()
        yield CLIENT


class Wheel(bdist_wheel):
    distribution: Product

    def run(self) -> None:
        # Files of an earlier build would be packed too, even if their sources are gone.
        built = Path(self.get_finalized_command("build").build_lib)
        shutil.rmtree(built, ignore_errors=True)
        self._add_client(built)
        pins = built / "raftkv_ops" / "constraints"  # for install.sh
        shutil.copytree(ROOT / "constraints", pins)
        self._add_examples(built / "raftkv_server" / "cli" / "examples")
        (built / "raftkv_core").mkdir()
        shutil.copy(ROOT / VERSION, built / "raftkv_core")
        if self.root_is_pure:
            self.warn(f'without the program of the consensus engine "sidecar": {self.distribution.missing()[0]}')
            copy_files(ROOT, SOURCES, built / PACKAGE / "source")
        else:
            self._add_program(built / PACKAGE / "bin")
        os.environ.setdefault("SOURCE_DATE_EPOCH", "315532800")  # the first date that a zip file can have
        super().run()

    def write_wheelfile(self, wheelfile_base: str, *_: str) -> None:  # type: ignore[override]
        """Leave nothing of this machine in the wheel, as `raftkv deploy` restarts nodes for any difference. This is
        the last step before the files are packed."""
        super().write_wheelfile(wheelfile_base)
        if self.bdist_dir:
            for path in Path(self.bdist_dir).rglob("*"):
                path.chmod(0o755 if path.is_dir() or path.name == PROGRAM.name else 0o644)

    def _add_program(self, folder: Path) -> None:
        folder.mkdir(parents=True)
        shutil.copy(os.environ.get("SIDECAR_PROGRAM", PROGRAM), folder / PROGRAM.name)
        shutil.copy(stamp_of(PROGRAM), folder)

    def _add_client(self, built: Path) -> None:
        """Add the client's running code in a folder of its own, as uninstalling `raftkv-client` would remove shared
        files. Only under the name `-stubs` do type checkers find it there; see tools/packaging/client_module.py."""
        folder = f"{CLIENT}-stubs"
        self.distribution.packages = [name.replace(CLIENT, folder) for name in self.distribution.packages]
        self.distribution.package_dir[folder] = CLIENT
        Path(built, folder).mkdir(parents=True)
        shutil.copy(ROOT / CLIENT / "__init__.py", built / folder / "__init__.pyi")  # else mypy reads the module
        shutil.copy(ROOT / "tools" / "packaging" / "client_module.py", built / f"{CLIENT}.py")

    def _add_examples(self, folder: Path) -> None:
        for tox in ROOT.glob("docs/examples/*/tox.ini"):
            copy_files(tox.parent, EXAMPLE_FILES, folder / tox.parent.name)

    def get_tag(self) -> tuple[str, str, str]:
        """Return the wheel's tags: any Python, and any Linux on one processor, as the program is linked statically.
        Every pip since 2021 accepts these two platform tags, for either C library."""
        python, abi, platform = super().get_tag()
        if self.root_is_pure:
            return python, abi, platform
        processor = platform.removeprefix("linux_")
        return "py3", "none", f"manylinux_2_17_{processor}.musllinux_1_1_{processor}"


setup(distclass=Product, cmdclass={"bdist_wheel": Wheel})
