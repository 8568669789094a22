"""`python -m raftkv_transport_http_falcon`: the command that the supervisor starts this transport with."""

from __future__ import annotations

import logging
import sys
from collections.abc import Awaitable, Callable

from raftkv_core.errors import ConfigError, RaftkvError
from raftkv_core.interfaces.transport import Store
from raftkv_server.frontend.worker import connect as connect_to_node
from raftkv_server.frontend.worker import follow_supervisor, resolved_config

__all__ = ["main"]


def main(connect: Callable[[], Awaitable[Store]] = connect_to_node) -> int:
    """Run the HTTP server, and return its exit status. The variable RAFTKV_RESOLVED names the configuration file."""
    follow_supervisor()
    try:
        try:
            import httptools  # noqa: F401, PLC0415 - one line is clearer than a worker's traceback
            import uvloop  # noqa: F401, PLC0415
        except ImportError as error:
            raise ConfigError(f"{error}; reinstall raftkv") from error
        from raftkv_transport_http_falcon.serving.server import serve  # noqa: PLC0415 - it needs both

        return serve(resolved_config(), connect)
    except RaftkvError as error:
        logging.getLogger("raftkv.http").error(str(error))
        return error.exit_code


def preload() -> None:
    """Import the server. The supervisor calls this before it forks."""
    import raftkv_transport_http_falcon.serving.server  # noqa: F401, PLC0415


if __name__ == "__main__":
    sys.exit(main())
