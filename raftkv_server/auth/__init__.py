"""Authentication and authorization for all transports: each caller gets a store restricted to its permissions.

    access = Access(store); await access.start()                # one in each process
    authenticator = access.door(token_file="", names=True)      # one for each listener
    limited = authenticator.enter(token)                        # for each request; raises Unauthorized
    await limited.get(b"app/a")                                 # raises Forbidden

A user has a name, permissions and credentials. Routes, settings and released methods call users "names".
"""

from raftkv_server.auth.administration import Administration
from raftkv_server.auth.authenticator import Access, Authenticator, subject_of
from raftkv_server.auth.authorized_store import LimitedStore
from raftkv_server.auth.caller_permissions import Forbidden, SignInPending, Unauthorized
from raftkv_server.auth.token_files import TokenFile
from raftkv_server.auth.user_cache import VisibleRoles
from raftkv_server.rates.watch_count import OpenWatch
from raftkv_server.rates.worker_credit import RateLimited

__all__ = [
    "Access",
    "Administration",
    "Authenticator",
    "Forbidden",
    "LimitedStore",
    "OpenWatch",
    "RateLimited",
    "SignInPending",
    "TokenFile",
    "Unauthorized",
    "VisibleRoles",
    "subject_of",
]
