"""Build the program of plugins/consensus_sidecar_grpc and put it where its package looks for it: `make sidecar`.

Options of `python -m tools.sidecar`:

    (none)       build the program, if its sources or Go have changed
    --optional   build it, if its sources have changed; if that fails, warn and continue
    --check      fail if the package's program is missing or out of date
    --test       run go vet and the short Go tests; with --race, all tests under the race detector
    --generate   write the Go code for the .proto files (needs grpcio-tools) and the licences;
                 with --check, only report whether they are current
"""

from __future__ import annotations

import argparse
import filecmp
import os
import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from plugins.consensus_sidecar_grpc import packing
from tools.go.licenses import licenses
from tools.go.programs import BUILT, ROOT, GoProgram, build, find_go, go_environ, go_here, run_go

__all__ = ["BINARY", "PROGRAM", "faults", "generate", "install", "install_if_possible"]

PLUGIN = ROOT / "plugins" / "consensus_sidecar_grpc"
MODULE = PLUGIN / "sidecar"
BINARY = PLUGIN / "raftkv_consensus_sidecar_grpc" / "bin" / "raftkv-sidecar"
"""Ignored by git, but packed into the wheel."""

GENERATORS = (
    "google.golang.org/protobuf/cmd/protoc-gen-go@v1.36.12",
    "google.golang.org/grpc/cmd/protoc-gen-go-grpc@v1.6.2",
)
PROTOS = (PLUGIN / "proto" / "consensus.proto", MODULE / "internal" / "peerpb" / "peer.proto")

LICENSES = "THIRD-PARTY-LICENSES.txt"
"""In the module's folder; packed into each wheel, like the program."""

VERSION = (ROOT / "raftkv_client" / "VERSION").read_text().strip()
PROGRAM = GoProgram("raftkv-sidecar", MODULE, "./cmd/raftkv-sidecar", {"main.version": VERSION})


def install() -> Path:
    """Build the program if necessary, and copy it into the package. Never downloads Go if the program is current."""
    if not faults() and go_here(MODULE) is None:
        return BINARY
    built = build(PROGRAM)
    if not _is_current(built):
        BINARY.parent.mkdir(parents=True, exist_ok=True)
        beside = BINARY.with_name(f"{BINARY.name}.{os.getpid()}")  # the old program may be running
        shutil.copy2(built, beside)
        beside.replace(BINARY)
    packing.stamp_of(BINARY).write_text(packing.fingerprint(MODULE, VERSION))
    return BINARY


def install_if_possible() -> None:
    """Build the program if it does not match the sources. A failure only prints a warning, as an older program may
    work."""
    try:
        if faults():
            install()
    except (OSError, RuntimeError) as error:
        left = "runs the program built from older sources" if BINARY.exists() else "does not run here"
        print(
            f'warning: the Go program of the consensus engine "sidecar" could not be built:\n{error}\n'
            f"So this engine {left}.",
            file=sys.stderr,
        )


def faults() -> list[str]:
    """Return why the package's program does not match the sources, with the remedy; empty if it does."""
    return packing.faults(BINARY, MODULE, VERSION)


def _is_current(built: Path) -> bool:
    return BINARY.exists() and os.access(BINARY, os.X_OK) and filecmp.cmp(built, BINARY)


def generate(into: Path) -> None:
    """Write the Go code for the .proto files, and the licences, into a copy of the module's tree."""
    go = find_go(MODULE)
    (into / LICENSES).write_text(licenses(go, MODULE, PROGRAM.package))
    tools = BUILT / "protoc-gen"
    for generator in GENERATORS:
        run_go(go, ["install", generator], MODULE, environ={"GOBIN": str(tools)})
    plugins = [f"--plugin={tools / name}" for name in ("protoc-gen-go", "protoc-gen-go-grpc")]
    outputs = [
        f"--{kind}_{what}" for kind in ("go", "go-grpc") for what in (f"out={into}", "opt=module=raftkv/sidecar")
    ]
    done = subprocess.run(  # noqa: S603 - our own command line
        [sys.executable, "-m", "grpc_tools.protoc", *(f"-I{proto.parent}" for proto in PROTOS), *plugins, *outputs]
        + [proto.name for proto in PROTOS],
        capture_output=True,
        text=True,
        check=False,
    )
    if done.returncode:
        raise RuntimeError(f"protoc failed: {done.stderr}(`make dev` installs it)")


def stale() -> list[str]:
    """Return the generated files that are out of date."""
    with tempfile.TemporaryDirectory() as folder:
        generate(Path(folder))
        made = {path.relative_to(folder): path.read_text() for path in Path(folder).rglob("*") if path.is_file()}
    kept = {path.relative_to(MODULE) for path in [*MODULE.rglob("*.pb.go"), *MODULE.glob(LICENSES)]}
    different = [name for name in made if name not in kept or _body(made[name]) != _body((MODULE / name).read_text())]
    return sorted(map(str, {*different, *(kept - made.keys())}))


def _body(text: str) -> str:
    """Drop the line with protoc's own version, which is not pinned."""
    return re.sub(r"^//[-\t ]*protoc +v.*\n", "", text, flags=re.MULTILINE)


def test(*, race: bool) -> int:
    """Run go vet and the Go tests. Returns the exit status."""
    go = find_go(MODULE)
    environ = {**go_environ(go.path), "CGO_ENABLED": str(int(race))}
    # Most tests wait for elections, so more run at once than there are cores.
    options = ["-count=1", "-vet=off", "-timeout=600s", "-parallel=4", "-race" if race else "-short"]
    for command in (["vet"], ["test", *options]):
        if status := subprocess.call([go.path, *command, "./..."], cwd=MODULE, env=environ):  # noqa: S603 - runs Go
            return status
    return 0


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--optional", action="store_true")
    parser.add_argument("--check", action="store_true")
    parser.add_argument("--test", action="store_true")
    parser.add_argument("--race", action="store_true")
    parser.add_argument("--generate", action="store_true")
    arguments = parser.parse_args()
    found: list[str] = []
    try:
        if arguments.test:
            return test(race=arguments.race)
        if arguments.generate and arguments.check:
            found = [f"{name} is not current: python -m tools.sidecar --generate" for name in stale()]
        elif arguments.generate:
            generate(MODULE)
        elif arguments.check:
            found = faults()
        elif arguments.optional:
            install_if_possible()
        else:
            print(install().relative_to(ROOT))
    except RuntimeError as error:
        found = [str(error)]
    for fault in found:
        print(f"error: {fault}", file=sys.stderr)
    return int(bool(found))


if __name__ == "__main__":
    try:
        sys.exit(main())
    except KeyboardInterrupt:
        sys.exit("interrupted")
