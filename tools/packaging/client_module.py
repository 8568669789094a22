"""Load `raftkv_client` from the distribution `raftkv`. setup.py packs this file as `raftkv_client.py`.

The folder `raftkv_client/` belongs to the distribution `raftkv-client`, and no file may belong to two distributions.
So `raftkv` has the same modules in `raftkv_client-stubs/`, and this module turns itself into that package. If both
distributions are installed, Python imports the folder and never this file.

The folder holds running code, despite its name. Type checkers do not run this file, and `-stubs` is the only other
name under which they look for a package (PEP 561). `raftkv` cannot require `raftkv-client` instead: no index has it.
"""

from __future__ import annotations

import sys
from importlib.machinery import SourceFileLoader
from pathlib import Path

assert __spec__ is not None
_folder = Path(__file__).with_name(f"{__name__}-stubs")
__path__ = __spec__.submodule_search_locations = [str(_folder)]
__file__ = __spec__.origin = str(_folder / "__init__.py")
__loader__ = __spec__.loader = SourceFileLoader(__name__, __file__)
del _folder, Path, SourceFileLoader
__loader__.exec_module(sys.modules[__name__])
