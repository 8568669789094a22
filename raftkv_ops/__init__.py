"""Commands that set up whole clusters. They depend on specific plugins, so this package is layered above them."""

import raftkv_core  # noqa: F401 - installs the import hook for this package's old module paths
