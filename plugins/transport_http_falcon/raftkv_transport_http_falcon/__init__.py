"""RaftKV's HTTP interface: `plugin` registers it, `serving` runs it. Importing this package imports neither."""

from raftkv_core import __version__  # this import also serves the old paths of this package

__all__ = ["__version__"]
