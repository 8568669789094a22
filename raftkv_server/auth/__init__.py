"""Gives each caller a store that is limited to its rights. All transports share this one place of enforcement.

access = Access(store); await access.start()            # one in each process
door = access.door(token_file="", names=True)           # one for each listener
limited = door.enter(token)                             # for each request; raises Unauthorized
await limited.get(b"app/a")                             # raises Forbidden

access.py turns credentials into callers following.py keeps this process's copy of the names up to date token_files.py
admin tokens from a listener's token file callers.py the rights of one caller, and the errors for refused requests
needs.py the rights that a command needs limited.py the store of one caller guards.py ends watches and waits whose
right is withdrawn administration.py adds, lists and removes names
"""

from raftkv_server.auth.access import Access, Authenticator, subject_of
from raftkv_server.auth.administration import Administration
from raftkv_server.auth.callers import Forbidden, Unauthorized
from raftkv_server.auth.limited import LimitedStore

__all__ = ["Access", "Administration", "Authenticator", "Forbidden", "LimitedStore", "Unauthorized", "subject_of"]
