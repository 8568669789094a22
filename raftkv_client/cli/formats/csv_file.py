"""CSV and TSV with a column of keys and one of values, as spreadsheets save them.

A spreadsheet evaluates as a formula any cell that begins with `=`, `+`, `-` or `@`. An export puts an apostrophe
before such a cell, and an import removes the apostrophe. A cell that already looks escaped gets another apostrophe,
so that every value comes back unchanged.
"""

from __future__ import annotations

import csv
import io
import re
from collections.abc import Iterator, Sequence
from contextlib import suppress
from itertools import islice
from typing import Final, NamedTuple

from raftkv_client.cli.formats.shared_types import BadFile, Contents, Format, Row, Unfit, key_name

__all__ = ["read", "write"]

_FORMULA: Final = re.compile(r"'*(?:[\t\r]|\s*(?!-[0-9]+(?:\.[0-9]+)?\Z)[=+@\uff1d\uff0b\uff0d\uff20-])")
_DELIMITERS: Final = ",;\t|"
_KEY_HEADINGS: Final = ("key", "keys", "name", "setting", "variable")
_VALUE_HEADINGS: Final = ("value", "values")
_TITLE_ROWS_MAX: Final = 20


class _Layout(NamedTuple):
    """The delimiter, header and column positions of a CSV file. Without a header, `header_line` is 0."""

    delimiter: str
    header_line: int = 0
    headings: Sequence[str] = ("key", "value")
    key: int = 0
    value: int = 1
    is_padded: bool = False
    """Whether the header has spaces around its cells. If so, such spaces are stripped from all rows."""


def read(text: str, delimiter: str) -> Contents:
    """Parse CSV or TSV text. The delimiter is detected, trying `delimiter` first."""
    # The csv module's default limit would refuse large values.
    csv.field_size_limit(max(csv.field_size_limit(), len(text)))
    candidate_delimiters = delimiter + _DELIMITERS
    # Excel names the delimiter in a first line such as `sep=;`.
    declaration = re.match(r'"?sep=(.)"?(?=[\r\n])', text)
    if declaration:
        candidate_delimiters = declaration[1]
        text = text[declaration.end() :]

    contents = Contents(Format.csv, [])
    layout = _find_header(text, candidate_delimiters)
    if layout is None:
        layout = _Layout(_find_delimiter(text, candidate_delimiters, contents.notes))

    for line, cells in _records(text, layout.delimiter, is_padded=layout.is_padded):
        if line < layout.header_line:
            contents.notes.append(f"line {line} is above the header, and was ignored")
        elif line > layout.header_line:
            contents.rows.append(_row(cells, line, layout))

    contents.notes.extend(_describe_layout(layout, contents.rows))
    contents.notes.extend(_describe_suspicious_rows(layout, contents.rows))
    return contents


def _describe_layout(layout: _Layout, rows: Sequence[Row]) -> Iterator[str]:
    """Yield notices for the user about a missing header and about ignored columns."""
    if rows and not layout.header_line:
        yield f"it has no header `key,value`, so the first row was read as the key {key_name(rows[0].key)}"

    used_columns = (layout.key, layout.value)
    ignored = [heading for column, heading in enumerate(layout.headings) if heading and column not in used_columns]
    if ignored:
        yield f"these columns were ignored: {', '.join(ignored)}"


def _describe_suspicious_rows(layout: _Layout, rows: Sequence[Row]) -> Iterator[str]:
    """Yield notices for the user about rows that were probably not meant as they were read."""
    for row in rows:
        if row.key.lower() == b"key" and row.value.lower() == b"value":
            yield f"line {row.line} looks like a second header, but was read as a key"

    with_space_before_quote = [row for row in rows if re.match(rb' +"', row.value)]
    if with_space_before_quote and not layout.is_padded:
        yield (
            f"line {with_space_before_quote[0].line} has a space before its quotes, so both are part of the value; "
            f"to drop them, begin the file with the header `key{layout.delimiter} value`"
        )


def _records(text: str, delimiter: str, *, is_padded: bool = False) -> Iterator[tuple[int, list[str]]]:
    """Yield the starting line number and the cells of each non-empty CSV record, which may span several lines.

    With `is_padded`, the spaces around each cell are removed.
    """
    record_start_line = 1
    source = _unpad(text, delimiter) if is_padded else text
    reader = csv.reader(io.StringIO(source, newline=""), delimiter=delimiter, strict=True)
    try:
        for cells in reader:
            if any(map(str.strip, cells)):
                yield record_start_line, cells
            record_start_line = reader.line_num + 1
    except csv.Error as error:
        cause = f"a quoted cell does not end properly ({error}); close it, and double each quote inside"
        raise BadFile(cause, record_start_line) from error


def _unpad(text: str, delimiter: str) -> str:
    """Remove the spaces around each cell, but none inside its quotes."""
    ends = f"{re.escape(delimiter)}\r\n"
    cell = rf'[^\S{ends}]*("[^"]*(?:""[^"]*)*")[^\S{ends}]*(?![^{ends}])|[^{ends}]+'
    return re.sub(cell, lambda found: found[1] or found[0].strip(), text)


def _find_header(text: str, delimiters: str) -> _Layout | None:
    """Return the layout given by the first row that names a key column and one value column; None if none does."""
    for delimiter in delimiters:
        # Another delimiter may fit. If none does, the error comes again when the rows are read.
        with suppress(BadFile):
            for line, cells in islice(_records(text, delimiter), _TITLE_ROWS_MAX):
                names = [cell.strip().strip('"').lower() for cell in cells]
                keys = [names.index(name) for name in _KEY_HEADINGS if name in names]
                values = [at for at, name in enumerate(names) if name in _VALUE_HEADINGS]
                if keys and len(values) == 1:
                    is_padded = any(cell != cell.strip() for cell in cells)
                    return _Layout(delimiter, line, names, keys[0], values[0], is_padded)
    return None


def _find_delimiter(text: str, delimiters: str, notes: list[str]) -> str:
    """Choose among the delimiters in the first row, preferring those that divide every row in two."""
    without_quoted_key = re.sub(r'^"[^"]*(?:""[^"]*)*"', "", text.lstrip())
    first_row = re.split(r"[\r\n]", without_quoted_key, maxsplit=1)[0]
    found = list(dict.fromkeys(re.findall(f"[{re.escape(delimiters)}]", first_row)))
    if delimiters[0] == "\t" and "\t" in found:
        return "\t"

    # Tabs come first, as values seldom contain them. A delimiter before a space comes last: it may be punctuation.
    found.sort(key=lambda each: (each != "\t", f"{each} " in first_row))
    fitting = [each for each in found if _has_two_columns(text, each)]
    if len(fitting) > 1:
        notes.append(
            f"the rows were split at {fitting[0]!r}, but {fitting[1]!r} would fit too; to choose, begin the file "
            f"with a header such as {f'key{fitting[1]}value'!r}"
        )

    return (fitting or found or delimiters)[0]


def _has_two_columns(text: str, delimiter: str) -> bool:
    try:
        return all(cells[1:] and not "".join(cells[2:]).strip() for _line, cells in _records(text, delimiter))
    except BadFile:
        return False


def _row(cells: list[str], line: int, layout: _Layout) -> Row:
    """Return the key and value of a record. Raises BadFile if it lacks one, or has text in an unnamed column."""
    named_columns = {at for at, name in enumerate(layout.headings) if name} | {0}
    if len(cells) <= max(layout.key, layout.value):
        raise BadFile(f"expected a key and a value, separated by {layout.delimiter!r}, not {cells[0][:40]!r}", line)
    if any(cell.strip() for at, cell in enumerate(cells) if at not in named_columns):
        raise BadFile(
            f"the row has more cells than the columns {', '.join(filter(None, layout.headings))}; put a value that "
            f"contains {layout.delimiter!r} in double quotes, or name the columns in a header with key and value",
            line,
        )
    return Row(_unguard(cells[layout.key]).encode(), _unguard(cells[layout.value]).encode(), line)


def _unguard(cell: str) -> str:
    return cell.removeprefix("'") if _FORMULA.match(cell) else cell


def write(rows: Sequence[Row], delimiter: str) -> str:
    """Format the rows with a header, escaping cells that a spreadsheet would evaluate. Raises Unfit."""
    output = io.StringIO()
    plain_writer = csv.writer(output, delimiter=delimiter, lineterminator="\n")
    quoting_writer = csv.writer(output, delimiter=delimiter, lineterminator="\n", quoting=csv.QUOTE_ALL)
    plain_writer.writerow(("key", "value"))
    for row in rows:
        if b"\0" in row.key + row.value:
            raise Unfit(row.key, "the key or its value has a zero byte, which CSV cannot hold")
        cells = [f"'{cell}" if _FORMULA.match(cell) else cell for cell in row.texts()]
        # A spreadsheet may split an unquoted cell at another delimiter than ours, and evaluate the rest as a formula.
        needs_quotes = re.search(r"[,;\t\r\ufeff]", "".join(cells))
        writer = quoting_writer if needs_quotes else plain_writer
        writer.writerow(cells)

    return output.getvalue()
