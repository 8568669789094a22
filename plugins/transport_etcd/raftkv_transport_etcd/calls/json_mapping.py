"""Converts between protobuf messages and gateway JSON.

Bytes are base64, 64-bit integers are strings, and default values are omitted.

protobuf's own `json_format` is slower, and it guesses: it takes a key that is not base64, or a misspelt compare
target, for something else without an error.
"""

from __future__ import annotations

import binascii
import re
from base64 import b64decode
from collections.abc import Callable, Iterable, Iterator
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
        name, write = _name_and_converter(field)
        document[name] = write(value)
    return document


def parts_of(message: Message) -> Iterator[bytes]:
    """Yield the JSON encoding of a protobuf message in parts, so that the caller can yield between them."""
    if message.ByteSize() <= PART_BYTES:
        yield msgspec.json.encode(document_of(message))
        return

    separator = b"{"
    for field, value in message.ListFields():
        name, to_json_value = _name_and_converter(field)
        yield b'%b"%b":' % (separator, name.encode())
        separator = b","
        if field.type != FieldDescriptor.TYPE_MESSAGE:
            yield msgspec.json.encode(to_json_value(value))
        elif field.is_repeated:
            yield from _parts_of_list(value)
        else:
            yield from parts_of(value)

    yield b"}"


def _parts_of_list(messages: Iterable[Message]) -> Iterator[bytes]:
    """Yield the JSON encoding of a list of messages, which must not be empty, in parts."""
    for index, message in enumerate(messages):
        yield b"," if index else b"["
        yield from parts_of(message)
    yield b"]"


@cache
def _name_and_converter(field: Any) -> tuple[str, Callable[[Any], Any]]:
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
    arguments = _to_arguments(kind.DESCRIPTOR, document, 0)
    try:
        return kind(**arguments)
    except (ValueError, TypeError) as error:
        # protobuf refuses a number that is out of range, and text that is not valid Unicode.
        raise InvalidRequest(f"the request is not a {kind.__name__}: {error}", code="malformed") from None


def _to_arguments(descriptor: Any, document: Any, depth: int) -> dict[str, Any]:
    """Convert a JSON object to the constructor arguments of the protobuf message type `descriptor`."""
    if not isinstance(document, dict):
        raise InvalidRequest(f"a {descriptor.name} must be a JSON object", code="malformed")
    if depth > DEPTH_MAX:
        raise InvalidRequest(f"the request is nested more than {DEPTH_MAX} levels deep", code="malformed")

    fields = _fields_by_name(descriptor)
    arguments = {}
    for name, value in document.items():
        field = fields.get(name)
        if field is None or value is None:
            # Like etcd, ignore unknown fields and nulls.
            continue
        if not field.is_repeated:
            arguments[field.name] = _to_field_value(field, value, depth)
        elif isinstance(value, list):
            arguments[field.name] = [_to_field_value(field, each, depth) for each in value]
        else:
            raise InvalidRequest(f'"{field.name}" must be a list', code="malformed")

    return arguments


@cache
def _fields_by_name(descriptor: Any) -> dict[str, Any]:
    return {name: field for field in descriptor.fields for name in (field.name, field.json_name)}


def _to_field_value(field: Any, value: Any, depth: int) -> Any:
    """Convert one JSON value to the type of its protobuf field. Raises InvalidRequest."""
    field_type = field.type
    is_text = isinstance(value, str)
    if field_type == FieldDescriptor.TYPE_MESSAGE:
        return _to_arguments(field.message_type, value, depth + 1)
    if field_type == FieldDescriptor.TYPE_BYTES:
        return _decode_base64(field.name, value)

    if field_type == FieldDescriptor.TYPE_BOOL:
        is_valid = isinstance(value, bool)
        expected = "true or false"
    elif field_type == FieldDescriptor.TYPE_STRING:
        is_valid = is_text
        expected = "a string"
    elif field_type == FieldDescriptor.TYPE_ENUM:
        names = list(field.enum_type.values_by_name)
        is_valid = type(value) is int or (is_text and value in names)
        expected = f"one of {', '.join(names)}"
    else:
        # All other fields of etcd's API are integers, which protobuf's JSON may write as strings.
        if is_text and _NUMBER.fullmatch(value):
            # `parse_float` turns a whole number such as "30.0" into an int.
            value = int(value) if value.isdecimal() else parse_float(value)
        is_valid = type(value) is int
        expected = "a whole number"

    if not is_valid:
        raise InvalidRequest(f'"{field.name}" must be {expected}', code="malformed")
    return value


def _decode_base64(name: str, value: Any) -> bytes:
    try:
        # The `base64` command breaks its output into lines.
        text = value.replace("\n", "")
        return b64decode(text.translate(_URL_SAFE) if "-" in text or "_" in text else text, validate=True)
    except (AttributeError, ValueError):
        raise InvalidRequest(f'"{name}" must be in base64, with padding', code="malformed") from None
