"""RaftKV's HTTP interface: `plugin` registers it, `serving` runs it. Importing this package imports neither."""

import raftkv_core  # noqa: F401 - serves the old paths of this package

__version__ = "0.1.4"

__all__ = ["__version__"]
