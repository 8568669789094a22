"""Plugins that are one Python file, without a package or an installation.

    plugins = ["./my_plugin.py"]      # in the configuration file; short for `[plugins] files`

Such a file is imported under its own name, so a descriptor names its classes as `my_plugin:Class`. The supervisor
passes the paths to its children in the option's environment variable.
"""

from __future__ import annotations

import os
import sys
from importlib.util import find_spec, module_from_spec, spec_from_file_location
from pathlib import Path
from typing import Final

from raftkv_core.errors import PluginError

__all__ = ["FILES", "files_in_environment", "import_file"]

FILES: Final = "RAFTKV_PLUGINS__FILES"


def files_in_environment() -> list[str]:
    """Return the absolute paths that `RAFTKV_PLUGINS__FILES` names."""
    paths = (path.strip() for path in os.environ.get(FILES, "").split(","))
    return [os.path.normpath(Path(path).expanduser().absolute()) for path in paths if path]


def import_file(path: str) -> object:
    """Import a plugin's file once. Raises PluginError for an unusable path, and whatever the file's code raises."""
    name = Path(path).stem
    if Path(path).is_dir():
        raise PluginError(
            "the path is a directory; list each plugin's .py file, or install a project with `pip install -e`"
        )
    if not Path(path).is_file():
        raise PluginError("the plugin file does not exist; correct the path")

    spec = spec_from_file_location(name, path)
    # Commas separate the paths in the environment variable that passes them to child processes.
    is_valid_path = path.endswith(".py") and name.isidentifier() and "," not in path
    if spec is None or spec.loader is None or not is_valid_path:
        raise PluginError("a plugin file needs a module name, such as my_plugin.py, in a path without commas")

    namesake = find_spec(name)
    if namesake is not None and namesake.origin and Path(namesake.origin).resolve() != Path(path).resolve():
        raise PluginError(f"the file would shadow the module {name!r} ({namesake.origin}); rename it")

    is_already_imported = namesake is not None and name in sys.modules
    if not is_already_imported:
        module = module_from_spec(spec)
        sys.modules[name] = module
        try:
            spec.loader.exec_module(module)
        except BaseException:
            # Otherwise the next import would return the half-initialized module.
            del sys.modules[name]
            raise

    return sys.modules[name]
