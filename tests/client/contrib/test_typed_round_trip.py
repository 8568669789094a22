"""Whatever `raftkv import --typed` accepts comes back from an export and from `SettingsSource`."""

from __future__ import annotations

import json
from typing import Any
from unittest.mock import patch

from hypothesis import example, given
from hypothesis import strategies as st
from pydantic import Field, create_model
from pydantic_settings import BaseSettings

from raftkv_client.cli import formats
from raftkv_client.cli.formats.shared_types import BadFile, Format
from raftkv_client.contrib import pydantic_settings

names = st.text("aA/. é", max_size=3)
scalars = st.none() | st.booleans() | st.integers() | st.floats(allow_nan=False, allow_infinity=False) | names
values = st.recursive(
    scalars | st.sampled_from(["null", "1", "[1]", "{}"]),
    lambda inner: st.lists(inner, max_size=2) | st.dictionaries(names, inner, max_size=3),
    max_leaves=8,
)
documents = st.dictionaries(names.filter(bool), values, min_size=1, max_size=3)


class Stored(BaseSettings, case_sensitive=True):
    @classmethod
    def settings_customise_sources(cls, settings_cls, **_sources):
        return (pydantic_settings.SettingsSource(settings_cls, "app/", typed=True),)


def as_json(document: Any) -> str:
    """Serialize a document for a comparison in which `true`, `1` and `1.0` differ."""
    return json.dumps(document, sort_keys=True)


@given(documents)
@example({"limits": {"image/png": 5, "text": {"csv": 1}}})
@example({"rates": {"/api": 100, "/api/search": 10}})
def test_accepted_document_comes_back_unchanged(document: dict[str, Any]) -> None:
    """Only a slash in a top-level name gets a document refused."""
    try:
        rows = formats.read(json.dumps(document).encode(), "app.json", None, typed=True).rows
    except BadFile:
        assert any("/" in name for name in document)
        return
    assert as_json(json.loads(formats.write(rows, Format.json, typed=True))) == as_json(document)

    fields = {f"field_{number}": (Any, Field(alias=name)) for number, name in enumerate(document)}
    with patch.object(pydantic_settings, "_read", return_value={row.key.decode(): row.value for row in rows}):
        settings = create_model("Settings", __base__=Stored, **fields)()
    assert as_json(settings.model_dump(by_alias=True)) == as_json(document)
