"""Makes certificate verification against a user-configured CA behave the same on every Python version.

Python 3.13 requires X.509 extensions that many private CAs lack, such as those of older Kubernetes clusters. The
chain, validity dates and host name are still checked. The system's CAs keep Python's defaults.
"""

from __future__ import annotations

import ssl
from os import PathLike

__all__ = ["client_context", "trust_as_named"]


def trust_as_named(context: ssl.SSLContext) -> None:
    """Turn off strict X.509 checks and accept intermediate CAs as trust anchors, as Go does."""
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN


def client_context(ca_file: str | PathLike[str] | None) -> ssl.SSLContext:
    """Return a TLS client context that trusts the CAs in `ca_file`, or else the system's CAs. Raises OSError."""
    context = ssl.create_default_context(cafile=ca_file or None)
    if ca_file:
        trust_as_named(context)
    return context
