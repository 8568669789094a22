"""Line numbers in the rows and errors of an imported file.

This is not part of `shared_types`, because a command of the previous release may already have loaded its own version
of that module. After an upgrade in place, such a command still imports today's module for its file format.
"""

from __future__ import annotations

from typing import Final

__all__ = ["UNKNOWN_LINE"]

UNKNOWN_LINE: Final = 0
"""The line number of a row or an error whose position in the file is unknown."""
