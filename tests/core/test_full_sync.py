"""Syncs on macOS, whose calls are imitated."""

from __future__ import annotations

import errno
from unittest import mock

import pytest

from raftkv_core import system


def test_plain_fsync_is_used_only_if_full_sync_is_unsupported():
    """A disk's error stays an error."""
    control = mock.Mock(**{"fcntl.side_effect": [OSError(errno.ENOTSUP, "share"), OSError(errno.EIO, "disk")]})
    with mock.patch.multiple(system, sys=mock.Mock(platform="darwin"), fcntl=control, os=mock.DEFAULT) as fakes:
        system.sync_file(7)
        with pytest.raises(OSError, match="disk"):
            system.sync_file(8)
    fakes["os"].fsync.assert_called_once_with(7)
