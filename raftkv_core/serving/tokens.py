"""Token files, for transports that check tokens themselves. For names as well, use `raftkv_core.rights`."""

from raftkv_core.rights.following import UNKNOWN_TOKEN
from raftkv_core.rights.token_files import TokenFile

__all__ = ["UNKNOWN_TOKEN", "TokenFile"]
