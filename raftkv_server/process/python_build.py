"""The running Python, and whether it is an optimised build (compiled with profile-guided optimisation).

As a program, this module exits with 0 if the build is optimised. It uses only the standard library, so that
`tools/venv.sh` can check interpreters without packages: `python3 -I raftkv_server/process/python_build.py`.
"""

from __future__ import annotations

import platform
import sys
import sysconfig
from typing import NamedTuple

__all__ = ["PythonBuild", "this_python"]


class PythonBuild(NamedTuple):
    """A Python version and build type. `str` gives, for example, `Python 3.13.5, optimised build`."""

    version: str
    optimised: bool

    def __str__(self) -> str:
        return f"Python {self.version}, {'' if self.optimised else 'un'}optimised build"


def this_python() -> PythonBuild:
    """Describe the running interpreter."""
    return PythonBuild(platform.python_version(), _is_optimised())


def _is_optimised() -> bool:
    """Return whether this Python was built with profile-guided optimisation, judging by its build options.

    Most optimised builds, such as those of the official images, uv and conda, were configured with
    `--enable-optimizations`. A build made with `make profile-opt` lacks that option, but its compiler flags include
    the value of `PGO_PROF_USE_FLAG`. Debian and Ubuntu also use `make profile-opt`, but then clear every record of
    that flag, so that extension modules are not compiled with it. Their builds are recognised by an empty
    `PGO_PROF_USE_FLAG` while `PGO_PROF_GEN_FLAG` is set.
    """
    noted = {name: str(value) for name, value in sysconfig.get_config_vars().items()}
    if "--enable-optimizations" in noted.get("CONFIG_ARGS", ""):
        return True
    use = noted.get("PGO_PROF_USE_FLAG")
    if use:
        return use in noted.get("PY_CFLAGS_NODIST", "")
    return bool(noted.get("PGO_PROF_GEN_FLAG"))


if __name__ == "__main__":
    sys.exit(not this_python().optimised)
