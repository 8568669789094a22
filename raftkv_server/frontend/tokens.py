"""Token files, for transports that check tokens themselves. For names as well, use `raftkv_server.auth`."""

from raftkv_server.auth.token_files import TokenFile
from raftkv_server.auth.user_cache import UNKNOWN_TOKEN

__all__ = ["UNKNOWN_TOKEN", "TokenFile"]
