"""Makes a certificate authority that the user names work alike on every Python.

Python 3.13 also demands extensions that many private authorities lack, such as those of older Kubernetes clusters.
Chain, dates and host name are checked all the same. The system's own authorities keep Python's defaults.
"""

from __future__ import annotations

import ssl
from os import PathLike

__all__ = ["client_context", "trust_as_named"]


def trust_as_named(context: ssl.SSLContext) -> None:
    """Accept the context's authorities without the strict checks, and even if they are no roots, as Go does."""
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN


def client_context(ca_file: str | PathLike[str] | None) -> ssl.SSLContext:
    """Return a context that trusts the authorities in this file, or else the system's. Raises OSError."""
    context = ssl.create_default_context(cafile=ca_file or None)
    if ca_file:
        trust_as_named(context)
    return context
