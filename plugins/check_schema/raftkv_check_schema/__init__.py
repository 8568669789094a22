"""A write-check plugin that validates values against stored JSON Schemas, and the `raftkv schema` command."""

import raftkv_core  # noqa: F401 - installs the import hook for this package's old module paths
