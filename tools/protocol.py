"""Generate the Python stubs of the plugins' protocols from their `.proto` files: `python -m tools.protocol`.

The stubs are committed, so only changes of a protocol need the compiler; tests check that they are current. The
compiler is pinned (dependency group `protocol`), because its output requires libraries at least as new as itself.
"""

from __future__ import annotations

import tempfile
from importlib.resources import files
from pathlib import Path
from typing import Final, NamedTuple

__all__ = ["ETCD", "SIDECAR", "Protocol"]

ROOT: Final = Path(__file__).resolve().parent.parent


class Protocol(NamedTuple):
    """`plugins/PLUGIN/proto/NAME.proto`, and the kinds of stubs that are made from it."""

    plugin: str
    name: str
    kinds: tuple[str, ...]

    @property
    def stubs(self) -> Path:
        return ROOT / "plugins" / self.plugin / self._package

    @property
    def _package(self) -> str:
        return f"raftkv_{self.plugin}/generated"

    def committed(self) -> dict[str, str]:
        """Return the content of the committed stubs, by file name."""
        return {path.name: path.read_text("utf-8") for path in self.stubs.glob(f"{self.name}_pb2*")}

    def made(self) -> dict[str, str]:
        """Return the content of freshly generated stubs, by file name."""
        from grpc_tools import protoc  # noqa: PLC0415 - environments without it collect the tests too

        with tempfile.TemporaryDirectory() as folder:
            status = protoc.main(
                [
                    "protoc",
                    # Give the file the package's path, so that the stubs import each other from there.
                    f"--proto_path={self._package}={ROOT / 'plugins' / self.plugin / 'proto'}",
                    f"--proto_path={files('grpc_tools') / '_proto'}",
                    *(f"--{kind}_out={folder}" for kind in self.kinds),
                    f"{self._package}/{self.name}.proto",
                ]
            )
            if status != 0:
                raise SystemExit(f"error: protoc ended with status {status}; see its output above")
            return {path.name: path.read_text("utf-8") for path in sorted((Path(folder) / self._package).iterdir())}


SIDECAR: Final = Protocol("consensus_sidecar_grpc", "consensus", ("python", "pyi", "grpc_python"))
ETCD: Final = Protocol("transport_etcd", "etcd", ("python", "pyi"))


def main() -> None:
    for protocol in (SIDECAR, ETCD):
        for name, text in protocol.made().items():
            (protocol.stubs / name).write_text(text, "utf-8")
            print(protocol.stubs / name)


if __name__ == "__main__":
    main()
