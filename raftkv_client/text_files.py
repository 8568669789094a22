"""Decodes the text files that people write, such as token files and files to import. No encoding is guessed."""

from __future__ import annotations

__all__ = ["NotText", "decode_text"]


class NotText(ValueError):
    """A file is not text in the expected encoding. The message names the line, and quotes nothing from the file."""

    def __init__(self, text_before: str, problem: str) -> None:
        line = text_before.replace("\r\n", "\n").replace("\r", "\n").count("\n") + 1
        super().__init__(f"line {line} {problem}")


def decode_text(data: bytes, encoding: str = "UTF-8") -> str:
    """Return a file's text, without its byte order mark. Raises NotText."""
    try:
        text = data.decode(encoding)
    except UnicodeDecodeError as error:
        raise NotText(error.object[: error.start].decode(encoding, "replace"), f"is not {encoding} text") from None

    if "\0" in text:
        raise NotText(text.partition("\0")[0], f"has a NUL character, so the file is not {encoding} text")
    return text.removeprefix("\ufeff")
