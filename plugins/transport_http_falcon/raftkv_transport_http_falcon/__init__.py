"""RaftKV's HTTP interface: `plugin` registers it, `serving` runs it. Importing this package imports neither."""

from raftkv_core import __version__

__all__ = ["__version__"]
