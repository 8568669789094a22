"""The server that is built on `raftkv_core`: node, state machine, log, and the command line."""

import raftkv_core  # noqa: F401 - installs the import hook for this package's old module paths
