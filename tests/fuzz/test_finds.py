"""Inputs that once crashed or blocked a parser. The target's module says what the bytes mean."""

from __future__ import annotations

import struct

import pytest

from tests.fuzz.trial import load_target, try_input

pytestmark = pytest.mark.sidecar

FINDS = {
    "message that is not UTF-8": ("members", b"\x06\x91\x92\xa5new\x93r\x10", "refused"),
    "hello that is not UTF-8": ("members", b"\x04\x9b\x01\xa1\xff" + bytes(9), "refused"),
    "welcome that is not UTF-8": ("members", b"\x0d\x93\xa1\xff\xa0\xc4\x00", "refused"),
    "frame that is not UTF-8": ("processes", b"\x80\x91\x95\x00\x03\xa1\xff\x01\xa0", "node refused"),
    "call that is not UTF-8": (
        "processes",
        b"\x80\x91\x95\x04\x01\x01\xa3get\x95\xc4\x01a\xa1\xff\x01\xc0\xc0",
        "node answered",
    ),
    "watch that nobody asked for": ("processes", b"\xa0\x94\x01\x01\x02\x91\x93\x08\x01\x02", "worker got errors"),
    "failure of 2^62 requests": (
        "processes",
        b"\xa0\x94\x01\x01\x02\x91\x97\x03\x01\xcf\x40" + bytes(7) + b"\xa0\xa0\xc2\xa0",
        "worker got errors",
    ),
    "sidecar's entries cut short": ("processes", b"\xc0\x05\x014\xff\xff#", "sidecar failed"),
    "sidecar's failure cut short": ("processes", b"\xc0\x02\x00\x00\x00\x01\x08\x0e\x12\tno ", "sidecar failed"),
}


@pytest.mark.parametrize("name", FINDS)
def test_known_fuzz_crash_does_not_recur(name: str) -> None:
    """It gets an error, and nothing is logged as a defect."""
    target, data, outcome = FINDS[name]
    assert try_input(load_target(target), data) == outcome


@pytest.mark.parametrize(
    ("flags", "entries", "payload"),
    [
        (1, 0, b""),
        (2, 0, b""),
        (2, 0, bytes(8) + b"\x02\xff"),
        (0, 1, b"x"),
        (0, 5, b""),
        (0, 1, struct.pack("<QBI", 1, 0, 9) + b"x"),
    ],
    ids=["no base", "no vote", "vote that is not UTF-8", "half a record", "no records", "entry cut short"],
)
def test_malformed_frame_with_valid_checksums_is_corruption(flags: int, entries: int, payload: bytes) -> None:
    """No crash writes such a frame, so the log is refused, and not shortened."""
    target = load_target("log")
    log = next(target.seeds())
    frame = struct.pack("<4sIIIQQIBB2x", b"RKLF", 1, 1, len(payload), 3, 3, entries, flags, 1) + payload
    assert (try_input(target, log), try_input(target, log + frame)) == ("opened", "refused")


def test_backup_from_the_first_release_is_rejected_if_a_setting_is_missing() -> None:
    """The state of such a backup is computed from its settings."""
    target = load_target("backup")
    backup = next(target.seeds())
    assert [try_input(target, backup.replace(b"tick_ms", name)) for name in (b"tick_ms", b"tock_ms")] == [
        "restored",
        "refused",
    ]
