"""Imports and exports YAML configuration files.

Import uses PyYAML's node tree, which preserves the source text; its loaders would turn `NO` into False.
"""

from __future__ import annotations

import re
import sys
from collections.abc import Sequence
from typing import Any, Final

import yaml

from raftkv_client.cli.formats.line_numbers import UNKNOWN_LINE
from raftkv_client.cli.formats.nesting import Bare, Number, flatten, nest
from raftkv_client.cli.formats.shared_types import BadFile, Contents, Format, Row

__all__ = ["read", "write"]

_TAG: Final = "tag:yaml.org,2002:"
_BARE_TAGS: Final = ("int", "float", "bool", "null", "timestamp")
_OTHER_TAGS: Final = ("str", "value", "merge", "map", "seq")
_GROWTH_MAX: Final = 100
"""The largest factor by which YAML aliases may expand a file: a few lines of aliases can expand to gigabytes."""
_SMALL_FILE_SIZE: Final = 5_000
"""Smaller files may expand as far as a file with this number of characters."""
_TYPED_ELSEWHERE: Final = re.compile(
    r"[-+]?(0[box][0-9a-f_]+|[0-9_]*(\.[0-9_]*)?(e[-+]?[0-9]+)?|\.inf|\.nan)|[yn]|[0-9]{4}-[0-9]+-[0-9].*",
    re.IGNORECASE,
)
"""Matches strings that YAML 1.2 or Go parsers read as numbers, booleans or dates. PyYAML would not quote them all."""


def read(text: str, *, typed: bool) -> Contents:
    """Parse a file with at most one YAML document into rows. Raises BadFile with the line of the mistake."""
    documents = _compose_documents(text)
    if len(documents) > 1:
        raise BadFile("the file has several YAML documents; import each from a file of its own", _line(documents[1]))

    # YAML aliases can expand a few lines to gigabytes, so the result is limited relative to the file's size.
    converter = _Converter(size_max=_GROWTH_MAX * max(len(text), _SMALL_FILE_SIZE))
    rows = flatten(converter.convert(documents[0]), typed=typed) if documents else []
    contents = Contents(Format.yaml, rows)

    no_break_space = re.search(r"(?m)^ *[\w.-]+:\xa0", text)
    if no_break_space:
        line = text.count("\n", 0, no_break_space.start()) + 1
        contents.notes.append(f"line {line} has a no-break space after its colon, so YAML does not see a name there")
    return contents


def _compose_documents(text: str) -> list[yaml.Node]:
    """Return the node tree of each YAML document that is not empty. Raises BadFile."""
    try:
        return [node for node in yaml.compose_all(text, yaml.SafeLoader) if node.value != ""]
    except yaml.MarkedYAMLError as error:
        line = error.problem_mark.line + 1 if error.problem_mark else UNKNOWN_LINE
        raise BadFile(f"not valid YAML: {_describe_syntax_error(error)}", line) from error
    except yaml.reader.ReaderError as error:
        line = text.count("\n", 0, error.position) + 1
        raise BadFile(f"YAML allows no control character {text[error.position]!r}; remove it", line) from error


def _describe_syntax_error(error: yaml.MarkedYAMLError) -> str:
    """Return PyYAML's complaint in one line, or plainer advice if it is about a tab."""
    problem = error.problem or ""
    if "'\\t'" in problem:
        return "it allows no tab here; use spaces"
    if error.context and error.context_mark:
        return f"{problem}, {error.context} from line {error.context_mark.line + 1}"
    return problem


def _line(node: yaml.Node) -> int:
    return int(node.start_mark.line) + 1


class _Converter:
    """Converts PyYAML nodes into the nested dicts and lists that `flatten` takes."""

    def __init__(self, size_max: int) -> None:
        self._size_left = size_max

    def convert(self, node: yaml.Node, *, in_list: bool = False) -> Any:
        """Convert a YAML node to dicts, lists and text. Numbers, booleans and dates keep their text, as `Bare`.

        Each node counts against the size limit, as often as aliases repeat it.
        """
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
            # A list is stored as JSON, which has only one spelling of null. Elsewhere, the text is kept.
            return None
        return Bare(node.value) if tag in _BARE_TAGS else node.value

    def _mapping(self, node: yaml.MappingNode, *, in_list: bool) -> dict[str, Any]:
        """Convert a YAML mapping. Its own entries override those that merge keys (`<<`) bring in. Raises BadFile."""
        own: dict[str, Any] = {}
        merged: dict[str, Any] = {}
        for name, value in node.value:
            if not isinstance(name, yaml.ScalarNode):
                raise BadFile("a YAML key must be text; put a value that begins with {{ in quotes", _line(name))
            if name.tag == f"{_TAG}merge":
                merged = self._merge_sources(name, value, in_list=in_list) | merged
            elif name.value in own:
                raise BadFile(f"{name.value!r} occurs twice in one mapping; remove one", _line(name))
            else:
                own[self.convert(name)] = self.convert(value, in_list=in_list)

        return merged | own

    def _merge_sources(self, merge_key: yaml.Node, value: yaml.Node, *, in_list: bool) -> dict[str, Any]:
        """Combine the mapping or mappings after a merge key. As YAML requires, earlier ones override later ones."""
        sources = value.value if isinstance(value, yaml.SequenceNode) else [value]
        merged: dict[str, Any] = {}
        for source in sources:
            if not isinstance(source, yaml.MappingNode):
                raise BadFile("the YAML merge key << needs a mapping, or a list of them", _line(merge_key))
            merged = self.convert(source, in_list=in_list) | merged
        return merged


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
