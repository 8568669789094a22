"""Imports and exports YAML configuration files.

Import uses PyYAML's node tree, which preserves the source text; its loaders would turn `NO` into False.
"""

from __future__ import annotations

import re
import sys
from collections.abc import Sequence
from typing import Any, Final

import yaml

from raftkv_client.cli.formats.nesting import Bare, Number, flatten, nest
from raftkv_client.cli.formats.shared_types import BadFile, Contents, Format, Row

__all__ = ["read", "write"]

_TAG: Final = "tag:yaml.org,2002:"
_BARE_TAGS: Final = ("int", "float", "bool", "null", "timestamp")
_OTHER_TAGS: Final = ("str", "value", "merge", "map", "seq")
_GROWTH_MAX: Final = 100
"""The largest factor by which YAML aliases may expand a file: a few lines of aliases can expand to gigabytes."""
_TYPED_ELSEWHERE: Final = re.compile(
    r"[-+]?(0[box][0-9a-f_]+|[0-9_]*(\.[0-9_]*)?(e[-+]?[0-9]+)?|\.inf|\.nan)|[yn]|[0-9]{4}-[0-9]+-[0-9].*",
    re.IGNORECASE,
)
"""Matches strings that YAML 1.2 or Go parsers read as numbers, booleans or dates. PyYAML would not quote them all."""


def read(text: str, *, typed: bool) -> Contents:
    """Parse a file with at most one YAML document into rows. Raises BadFile with the line of the mistake."""
    text = re.sub(r"(?<=[\r\n])\ufeff", "", text)  # drop the byte order marks of joined files
    try:
        documents = [node for node in yaml.compose_all(text, yaml.SafeLoader) if node.value != ""]
    except yaml.MarkedYAMLError as error:
        cause = error.problem or ""
        if "'\\t'" in cause:
            cause = "it allows no tab here; use spaces"
        elif error.context and error.context_mark:
            cause += f", {error.context} from line {error.context_mark.line + 1}"
        raise BadFile(f"not valid YAML: {cause}", error.problem_mark.line + 1 if error.problem_mark else 0) from error
    except yaml.reader.ReaderError as error:
        line = text.count("\n", 0, error.position) + 1
        raise BadFile(f"YAML allows no control character {text[error.position]!r}; remove it", line) from error

    if len(documents) > 1:
        raise BadFile("the file has several YAML documents; import each from a file of its own", _line(documents[1]))

    converter = _Converter(size_max=_GROWTH_MAX * max(len(text), 5_000))  # small files may grow by more
    rows = flatten(converter.convert(documents[0]), typed=typed) if documents else []
    contents = Contents(Format.yaml, rows)

    found = re.search(r"(?m)^ *[\w.-]+:\xa0", text)
    if found:
        line = text.count("\n", 0, found.start()) + 1
        contents.notes.append(f"line {line} has a no-break space after its colon, so YAML does not see a name there")
    return contents


def _line(node: yaml.Node) -> int:
    return int(node.start_mark.line) + 1


class _Converter:
    """Converts PyYAML nodes into the nested dicts and lists that `flatten` takes."""

    def __init__(self, size_max: int) -> None:
        self._size_left = size_max

    def convert(self, node: yaml.Node, *, in_list: bool = False) -> Any:
        """Convert a node and its children. Each counts against the size limit, as often as aliases repeat it."""
        self._size_left -= 1 + len(node.value)
        if self._size_left < 0:
            raise BadFile(f"aliases make the file over {_GROWTH_MAX} times as large; use fewer", _line(node))

        tag = node.tag.removeprefix(_TAG)
        if tag not in _BARE_TAGS + _OTHER_TAGS:
            raise BadFile(f"the tag {tag!r} is not supported; remove it, or put the value in quotes", _line(node))
        if isinstance(node, yaml.MappingNode):
            return self._mapping(node, in_list=in_list)
        if isinstance(node, yaml.SequenceNode):
            return [self.convert(each, in_list=True) for each in node.value]
        if tag == "null" and in_list:
            return None
        return Bare(node.value) if tag in _BARE_TAGS else node.value

    def _mapping(self, node: yaml.MappingNode, *, in_list: bool) -> dict[str, Any]:
        """Convert a mapping, with its merge keys (`<<`) resolved. Raises BadFile."""
        own: dict[str, Any] = {}
        merged: dict[str, Any] = {}
        for name, value in node.value:
            if not isinstance(name, yaml.ScalarNode):
                raise BadFile("a YAML key must be text; put a value that begins with {{ in quotes", _line(name))
            if name.tag == f"{_TAG}merge":
                for source in value.value if isinstance(value, yaml.SequenceNode) else [value]:
                    if not isinstance(source, yaml.MappingNode):
                        raise BadFile("the YAML merge key << needs a mapping, or a list of them", _line(name))
                    merged = self.convert(source, in_list=in_list) | merged
            elif name.value in own:
                raise BadFile(f"{name.value!r} occurs twice in one mapping; remove one", _line(name))
            else:
                own[self.convert(name)] = self.convert(value, in_list=in_list)

        return merged | own


class _Dumper(yaml.SafeDumper):
    def represent_str(self, data: str) -> yaml.ScalarNode:
        """Choose YAML quotes for a string, so that parsers read it back unchanged.

        Unprintable text is escaped in double quotes, because elsewhere a parser folds some kinds of line breaks.
        """
        style = None
        if not data.isprintable():
            style = '"'
        elif _TYPED_ELSEWHERE.fullmatch(data):
            style = "'"
        return self.represent_scalar(f"{_TAG}str", data, style)

    def represent_number(self, data: Number) -> yaml.ScalarNode:
        return self.represent_scalar(f"{_TAG}{'int' if data.lstrip('-').isdigit() else 'float'}", str(data))


_Dumper.add_representer(str, _Dumper.represent_str)
_Dumper.add_representer(Number, _Dumper.represent_number)


def write(rows: Sequence[Row], *, typed: bool) -> str:
    return yaml.dump(nest(rows, typed=typed), Dumper=_Dumper, allow_unicode=True, sort_keys=False, width=sys.maxsize)
