"""A terminal for tests."""

from __future__ import annotations

import re


class Screen:
    """Emulates as much of a terminal as the table uses, and shows what a person would see."""

    def __init__(self, width: int) -> None:
        self.width = width
        self.lines = [""]
        self._row = self._column = 0

    def feed(self, text: str) -> None:
        for piece in re.findall(r"\x1b\[[0-9;?]*[A-Za-z]|[\r\n]|[^\x1b\r\n]+", text):
            if piece == "\r":
                self._column = 0
            elif piece == "\n":
                self._move(self._row + 1)
            elif piece.startswith("\x1b"):
                self._control(piece[-1], piece[2:-1])
            else:
                self._write(piece)

    def _move(self, row: int) -> None:
        self._row, self._column = max(0, row), 0
        self.lines += [""] * (self._row + 1 - len(self.lines))

    def _control(self, kind: str, argument: str) -> None:
        if kind == "A":
            self._row = max(0, self._row - int(argument or 1))
        elif kind == "K":
            self.lines[self._row] = ""
        elif kind == "J":
            self.lines = [""] * len(self.lines)
        elif kind == "H":
            self._move(0)
        else:
            assert kind in "mhl", f"no terminal of these tests knows {kind!r}"

    def _write(self, text: str) -> None:
        for letter in text:
            if self._column == self.width:
                self._move(self._row + 1)
            line = self.lines[self._row].ljust(self._column)
            self.lines[self._row] = line[: self._column] + letter + line[self._column + 1 :]
            self._column += 1

    @property
    def shown(self) -> list[str]:
        return [line.rstrip() for line in self.lines if line.strip()]
