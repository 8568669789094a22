"""Converts between protobuf messages and gateway JSON.

Bytes are base64, 64-bit integers are strings, and default values are omitted.

protobuf's own `json_format` is slower, and it guesses: it takes a key that is not base64, or a misspelt compare
target, for something else without an error.
"""

from __future__ import annotations

import binascii
import re
from base64 import b64decode
from collections.abc import Callable, Iterator
from fractions import Fraction
from functools import cache
from typing import Any, Final

import msgspec
from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.message import Message

from raftkv_core.errors import InvalidRequest
from raftkv_transport_etcd.services.rpc_types import RequestT

__all__ = ["PART_BYTES", "document_of", "message_of", "parse_float", "parts_of"]

DEPTH_MAX: Final = 100
"""protobuf's own limit on nested messages."""
PART_BYTES: Final = 16 << 10
"""A message up to this size is converted in one step."""

_NUMBER: Final = re.compile(r"-?[0-9]{1,40}(\.[0-9]{1,40})?([eE][-+]?[0-9]{1,2})?")
"""A number as JSON writes it. The lengths keep its conversion cheap."""
_URL_SAFE: Final = str.maketrans("-_", "+/")

# The types of descriptors differ between protobuf's implementations, hence `Any`.


def document_of(message: Message) -> dict[str, Any]:
    document = {}
    for field, value in message.ListFields():
        name, write = _writer(field)
        document[name] = write(value)
    return document


def parts_of(message: Message) -> Iterator[bytes]:
    """Yield the JSON encoding of a message in chunks that are each quick to produce."""
    if message.ByteSize() <= PART_BYTES:
        yield msgspec.json.encode(document_of(message))
        return

    for number, (field, value) in enumerate(message.ListFields()):
        name, write = _writer(field)
        yield b'%b"%b":' % (b"," if number else b"{", name.encode())
        if field.type != FieldDescriptor.TYPE_MESSAGE:
            yield msgspec.json.encode(write(value))
        elif field.is_repeated:
            for index, each in enumerate(value):
                yield b"," if index else b"["
                yield from parts_of(each)
            yield b"]"
        else:
            yield from parts_of(value)

    yield b"}"


@cache
def _writer(field: Any) -> tuple[str, Callable[[Any], Any]]:
    """Return a protobuf field's name, and the function that converts its value for JSON."""
    writers: dict[int, Callable[[Any], Any]] = {
        FieldDescriptor.TYPE_MESSAGE: document_of,
        FieldDescriptor.TYPE_BYTES: lambda value: binascii.b2a_base64(value, newline=False).decode(),
        FieldDescriptor.TYPE_INT64: str,
        FieldDescriptor.TYPE_UINT64: str,
        FieldDescriptor.TYPE_ENUM: lambda value: field.enum_type.values_by_number[value].name,
    }
    write = writers.get(field.type, lambda value: value)
    if field.is_repeated:
        return field.name, lambda values: [*map(write, values)]
    return field.name, write


def parse_float(text: str) -> int | float:
    """Parse a JSON number such as 30.0 or 3e1. A whole number becomes an int, without the rounding of a float."""
    if _NUMBER.fullmatch(text):
        number = Fraction(text)
        if number.denominator == 1:
            return number.numerator
    return float(text)


def message_of(kind: type[RequestT], document: Any) -> RequestT:
    """Build a protobuf request from JSON, or raise InvalidRequest. Like etcd, ignore unknown fields and nulls."""
    arguments = _arguments(kind.DESCRIPTOR, document, 0)
    try:
        return kind(**arguments)
    except (ValueError, TypeError) as error:  # a number out of range, or text that is not Unicode
        raise InvalidRequest(f"the request is not a {kind.__name__}: {error}", code="malformed") from None


def _arguments(descriptor: Any, document: Any, depth: int) -> dict[str, Any]:
    """Convert a JSON object to the constructor arguments of a protobuf message. Unknown fields are ignored."""
    if not isinstance(document, dict):
        raise InvalidRequest(f"a {descriptor.name} must be a JSON object", code="malformed")
    if depth > DEPTH_MAX:
        raise InvalidRequest(f"the request is nested more than {DEPTH_MAX} levels deep", code="malformed")

    fields = _fields(descriptor)
    arguments = {}
    for name, value in document.items():
        field = fields.get(name)
        if field is None or value is None:
            continue
        if not field.is_repeated:
            arguments[field.name] = _value(field, value, depth)
        elif isinstance(value, list):
            arguments[field.name] = [_value(field, each, depth) for each in value]
        else:
            raise InvalidRequest(f'"{field.name}" must be a list', code="malformed")

    return arguments


@cache
def _fields(descriptor: Any) -> dict[str, Any]:
    return {name: field for field in descriptor.fields for name in (field.name, field.json_name)}


def _value(field: Any, value: Any, depth: int) -> Any:
    """Convert one JSON value to the type of its protobuf field. Raises InvalidRequest."""
    kind = field.type
    is_text = isinstance(value, str)
    if kind == FieldDescriptor.TYPE_MESSAGE:
        return _arguments(field.message_type, value, depth + 1)
    if kind == FieldDescriptor.TYPE_BYTES:
        return _bytes(field.name, value)

    if kind == FieldDescriptor.TYPE_BOOL:
        fits = isinstance(value, bool)
        expected = "true or false"
    elif kind == FieldDescriptor.TYPE_STRING:
        fits = is_text
        expected = "a string"
    elif kind == FieldDescriptor.TYPE_ENUM:
        names = field.enum_type.values_by_name
        fits = type(value) is int or (is_text and value in [*names])
        expected = f"one of {', '.join(names)}"
    else:
        if is_text and _NUMBER.fullmatch(value):
            value = int(value) if value.isdecimal() else parse_float(value)
        fits = type(value) is int
        expected = "a whole number"

    if not fits:
        raise InvalidRequest(f'"{field.name}" must be {expected}', code="malformed")
    return value


def _bytes(name: str, value: Any) -> bytes:
    try:
        text = value.replace("\n", "")  # the `base64` command breaks its lines
        return b64decode(text.translate(_URL_SAFE) if "-" in text or "_" in text else text, validate=True)
    except (AttributeError, ValueError):
        raise InvalidRequest(f'"{name}" must be in base64, with padding', code="malformed") from None
