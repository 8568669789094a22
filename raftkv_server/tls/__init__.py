"""TLS between members, for consensus engines: settings, and certificate files that can be replaced at runtime.

    class MySettings(MemberTlsSettings, frozen=True, kw_only=True):    # tls_certificate_file, tls_key_file, …
        ...

    contexts = Reloading(settings.tls_files, settings.tls_contexts)
    contexts.current().server                                          # for each new connection

The node then reports the engine's certificates in its status, alarms and metrics. The modules of this package are
private.
"""

from raftkv_server.tls.reloading import Reloading
from raftkv_server.tls.settings import MemberContexts, MemberTlsSettings

__all__ = ["MemberContexts", "MemberTlsSettings", "Reloading"]
