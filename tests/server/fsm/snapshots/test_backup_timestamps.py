"""A backup's label describes it, in a stream that every release can restore."""

from __future__ import annotations

import pytest

from raftkv_core import commands
from raftkv_core.errors import StreamInvalid
from raftkv_server.fsm.snapshots.backup_timestamps import Label, LabelWriter, read_label
from raftkv_server.fsm.snapshots.snapshot import read_header
from tests.server.fsm.harness import HISTORY, Node


def labelled(stream: bytes, label: Label, piece: int = 1 << 20) -> bytes:
    labelling = LabelWriter(label)
    pieces = [labelling.feed(stream[at : at + piece]) for at in range(0, len(stream), piece)]
    return b"".join([*pieces, labelling.finish()])


@pytest.mark.parametrize("piece", [1, 100, 1 << 20])
def test_timestamped_backup_can_be_restored(begun: Node, piece: int) -> None:
    """A labelled backup restores like any other, in chunks of any size, and a later backup gets its own label."""
    begun.do(commands.put(b"key", b"value" * 100))
    digest = begun.machine.digest
    backup = labelled(begun.stream(), Label(1_000, None), piece)
    assert read_label(begun.stream()) is None
    assert (read_label(backup), read_header(backup).length_bytes) == (Label(1_000, None), len(backup))
    begun.install(backup)
    assert begun.machine.digest == digest
    again = labelled(begun.stream(), Label(2_000, 1_999), piece)
    assert (read_label(again), len(again)) == (Label(2_000, 1_999), len(backup) + 2)


def test_new_backup_does_not_inherit_a_restored_timestamp(begun: Node) -> None:
    """A release without labels restores the label into the store, where it stays during the new history."""
    backup = labelled(begun.stream(), Label(1_000, 1_000))
    other = backup.replace(HISTORY, b"another history!", 1)
    assert (read_label(backup), read_label(other)) == (Label(1_000, 1_000), None)


def test_corrupt_timestamp_label_raises_the_documented_error(begun: Node) -> None:
    """A damaged label raises the documented error, not an unexpected one."""
    backup = bytearray(labelled(begun.stream(), Label(1_000, 1_000)))
    backup[backup.index(b"backup") + len(b"backup") + 2] ^= 0xFF
    with pytest.raises(StreamInvalid, match="label cannot be decoded"):
        read_label(bytes(backup))


@pytest.mark.parametrize("at", [-1, 200, -400])
def test_adding_a_timestamp_does_not_hide_backup_corruption(begun: Node, at: int) -> None:
    """The new checksum must not hide damage that the old one shows."""
    begun.do(commands.put(b"key", b"value" * 100))
    stream = bytearray(begun.stream())
    stream[at] ^= 1
    with pytest.raises(StreamInvalid, match="damaged in transit"):
        labelled(bytes(stream), Label(1_000, 1_000))
