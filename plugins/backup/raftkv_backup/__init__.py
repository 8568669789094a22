"""Continuous backups: the `backup` service and the `raftkv backups` command. See README.md for the design."""

import raftkv_core  # noqa: F401 - installs the import hook for this package's old module paths
