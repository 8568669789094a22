"""The files of `raftkv import`. An input is the number of a format, then the file.

The numbers after the formats leave it to detection, by the name of a file or without one, and the highest bit is
`--typed`. What was read must also survive an export.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress

from raftkv_client.cli import formats
from raftkv_client.cli.formats.shared_types import BadFile, Format, Row, Unfit
from tests.client.cli.samples import SAMPLES

EXPECTED = {"read", "refused"}
_TYPED = 128
_CHOICES = [*(("-", each) for each in Format), *((name, None) for name in ("-", *SAMPLES))]
_WRITABLE = [each for each in Format if hasattr(formats._module(each), "write")]  # imported now, to be instrumented


def run(data: bytes) -> str:
    if not data:
        return ""
    typed, number = divmod(data[0], _TYPED)
    try:
        contents = formats.read(data[1:], *_CHOICES[number % len(_CHOICES)], typed=bool(typed))
    except BadFile:
        return "refused"
    with suppress(Unfit):
        formats.write(contents.rows[:10], _WRITABLE[number % len(_WRITABLE)], typed=bool(typed))
    return "read"


def seeds() -> Iterator[bytes]:
    for name, text in SAMPLES.items():
        for choice in (name, None), ("-", None):
            yield bytes([_CHOICES.index(choice)]) + text.encode()
        yield bytes([_CHOICES.index((name, None)) | _TYPED]) + text.encode("utf-16")
        yield bytes([_CHOICES.index((name, None))]) + text.encode()[:-3]
    rows = [Row(b"a/b", b"1"), Row(b"a/c", b' "x",\n\ty '), Row(b"d", "ü".encode())]
    for each in _WRITABLE:
        with suppress(Unfit):
            yield bytes([_CHOICES.index(("-", each))]) + formats.write(rows, each)
