"""RaftKV's HTTP interface: `plugin` registers it, `serving` runs it. Importing this package imports neither."""

__version__ = "0.1.3"

__all__ = ["__version__"]
