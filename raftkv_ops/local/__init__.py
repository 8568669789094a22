"""An embedded, single-process node, for the client's `file:` and `memory:` URLs and for
`raftkv up --single-process`.
"""

from raftkv_server._util.client_release import require_matching_client

# The modules of this package import the client, so another release of it would make them fail obscurely.
require_matching_client()
