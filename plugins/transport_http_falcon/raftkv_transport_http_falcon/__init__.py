"""RaftKV's HTTP interface: `plugin` registers it, `serving` runs it. Importing this package imports neither."""

from raftkv_core import __version__  # this import also installs the hook for this package's old module paths

__all__ = ["__version__"]
