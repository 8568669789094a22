"""The API reference says what the code does, and all of it."""

from __future__ import annotations

import re
from pathlib import Path

import raftkv_transport_http_falcon
from raftkv_transport_http_falcon.serving.routes import ROUTES

ROOT = Path(__file__).resolve().parents[3]
REFERENCE = (ROOT / "docs/reference/http-api.md").read_text()
SOURCES = sorted(Path(str(raftkv_transport_http_falcon.__file__)).parent.rglob("*.py"))


def section(title: str) -> str:
    return REFERENCE.partition(f"\n## {title}\n")[2].partition("\n## ")[0]


def parameters(method: str, path: str) -> set[str]:
    return set(next(route for route in ROUTES if route.path == path).methods[method].limits)


def test_key_range_and_watch_query_parameters_are_documented() -> None:
    """The reference has all parameters, and no others."""
    for known, title in (
        (parameters("GET", "/v1/kv/{key}"), "One key"),
        (parameters("GET", "/v1/kv"), "Ranges"),
        (parameters("DELETE", "/v1/kv"), "Ranges"),
        (parameters("GET", "/v1/watch") | parameters("GET", "/v1/changes"), "Changes"),
    ):
        text = section(title)
        for name in known:
            assert re.search(rf"[`?&]{name}[`=]", text), f"{name} in {title!r}"
    table = re.findall(r"^\| ((?:`\w+`(?:, )?)+) \|", section("Ranges"), re.MULTILINE)
    named = {name for cell in table for name in re.findall(r"\w+", cell)}
    assert named == parameters("GET", "/v1/kv")


def test_raftkv_response_headers_are_documented() -> None:
    """The reference has all of our own headers."""
    code = "".join(source.read_text() for source in SOURCES)
    found = set(
        re.findall(
            r"[\"f](raftkv-(?:revision|epoch|left|level|node|deleted|lease|replayed|succeeds|impaired|writer"
            r"|created|version))\b",
            code,
        )
    )
    documented = {name.lower() for name in re.findall(r"`(Raftkv-\w+)`", section("One key"))}
    assert found == documented


def test_every_error_status_code_is_documented() -> None:
    """The table of errors has every status of a problem document."""
    code = "".join(source.read_text() for source in SOURCES)
    used = {int(number) for number in re.findall(r"(?:Problem|_refuse)\(\s*(\d{3}),", code)}
    mapped = re.findall(r"^    (?:\"\w+\":|\(errors\.\w+,) (\d{3})", code, re.MULTILINE)
    assert len(mapped) > 10
    used |= {int(number) for number in mapped}
    cells = re.findall(r"^\| ([\d, ]+) \|", section("Errors"), re.MULTILINE)
    documented = {int(number) for cell in cells for number in cell.split(", ")}
    assert used <= documented, used - documented


def test_documented_error_codes_exist_in_the_source() -> None:
    """The code raises every error code in the reference."""
    ours = [path for package in ("raftkv_core", "raftkv_server") for path in (ROOT / package).rglob("*.py")]
    everything = "".join(path.read_text() for path in [*SOURCES, *ours])
    single = "overloaded|sealed|compacted|unavailable|unauthorized"
    names = set(re.findall(rf"`([a-z]+(?:_[a-z]+)+|{single})`", section("Errors")))
    for name in names - {"not_applied", "token_file"}:
        assert f'"{name}"' in everything or name.upper() in everything, name
