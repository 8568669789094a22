"""With this folder on PYTHONPATH, Python on Linux calls itself macOS and lacks what it lacks there.

It also lacks `os.fsync`, which there does not reach the disk: only F_FULLFSYNC syncs.
"""

import fcntl
import importlib
import os
import sys
import sysconfig

sysconfig.get_config_vars()
for name in ("asyncio", "ctypes", "shutil", "subprocess", "urllib.request", "uuid"):  # they need the real name
    importlib.import_module(name)

F_FULLFSYNC = 51
LACKING = {
    "os": "fsync fdatasync posix_fallocate posix_fadvise pipe2 sched_getaffinity memfd_create eventfd pidfd_open "
    "waitid O_DIRECT O_PATH",
    "select": "epoll POLLRDHUP",
    "selectors": "EpollSelector",
    "socket": "TCP_KEEPIDLE TCP_INFO TCP_QUICKACK SO_PEERCRED",
    "time": "CLOCK_BOOTTIME",
}
real_fcntl, real_fsync = fcntl.fcntl, os.fsync


def control(descriptor, command, *rest):
    return real_fsync(descriptor) if command == F_FULLFSYNC else real_fcntl(descriptor, command, *rest)


def hide_proc(event, arguments):
    if event in ("open", "os.listdir") and str(arguments[0]).startswith(("/proc", "/sys")):
        raise FileNotFoundError(2, "macOS lacks it", arguments[0])


for module, names in LACKING.items():
    for name in names.split():
        vars(importlib.import_module(module)).pop(name, None)
vars(fcntl).update(F_FULLFSYNC=F_FULLFSYNC, fcntl=control)
sys.modules.update(uvloop=None, gunicorn=None)
sys.addaudithook(hide_proc)
sys.platform = "darwin"
