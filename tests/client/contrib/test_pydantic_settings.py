"""Settings of pydantic-settings come from a prefix, once or live."""

from __future__ import annotations

import asyncio
import subprocess
import sys
import traceback
from dataclasses import dataclass
from decimal import Decimal
from http import HTTPStatus
from pathlib import Path
from typing import Annotated, Any, Literal, NewType, TypeVar

import pytest
from pydantic import BaseModel, BeforeValidator, Field, Json, PositiveInt, StrictInt, ValidationError, create_model
from pydantic_settings import BaseSettings, NoDecode, SettingsError
from typing_extensions import TypeAliasType

from raftkv_client import Client
from raftkv_client.contrib.pydantic_settings import LiveSettings, SettingsSource, _warn_once
from raftkv_client.transactions import put
from raftkv_testing.deployment import DEADLINE_S


class Database(BaseModel):
    host: str = "localhost"
    port: int = 5432


def settings_of(db: Client, *prefixes: str, **options: Any) -> Any:
    class Settings(BaseSettings):
        pool_size: PositiveInt = 5
        banner: str | None = "none"
        hosts: list[str] = []
        database: Database = Database()

        @classmethod
        def settings_customise_sources(cls, settings_cls, **sources):
            return *sources.values(), *(SettingsSource(settings_cls, each, db, **options) for each in prefixes)

    return Settings


def test_slashes_in_keys_map_to_nested_fields(db: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    """In any case, as a `.env` file has them. Earlier sources win, and keys that are no fields do no harm."""
    db.put_many({"shop/POOL_SIZE": "8", "shop/banner": "1.10", "shop/hosts": '["a"]', "shop/database/port": "1"})
    db.put_many({"shop/logo": b"\xff", "shopping/banner": "other"})
    monkeypatch.setenv("POOL_SIZE", "9")
    assert settings_of(db, "shop/")().model_dump() == {
        "pool_size": 9,
        "banner": "1.10",
        "hosts": ["a"],
        "database": {"host": "localhost", "port": 1},
    }


@pytest.mark.parametrize(("stored", "banner"), [('"Summer sale"', "Summer sale"), ('"null"', "null"), ("null", None)])
def test_typed_source_decodes_values_as_json(db: Client, stored: str, banner: str | None) -> None:
    """For unquoted text, the error reports the key."""
    db.put_many({"shop/banner": stored, "shop/database/port": "1", "shop/database/host": '"db"'})
    settings = settings_of(db, "shop/", typed=True)
    assert (settings().banner, settings().database) == (banner, Database(host="db", port=1))
    db.put("shop/banner", "Summer sale")
    with pytest.raises(SettingsError, match="shop/banner is not JSON"):
        settings()


T = TypeVar("T")
WithCommas = Annotated[list[str], NoDecode, BeforeValidator(lambda x: x.split(",") if isinstance(x, str) else x)]


class Pool(BaseModel):
    max_size: StrictInt = Field(1, alias="maxSize")
    options: dict[str, Any] = {}


@pytest.mark.parametrize(
    ("kind", "stored", "wanted"),
    [
        (
            dict[str, Any],
            {"x/beta": "false", "x/a/b": "5", "x/no": "null"},
            {"a": {"b": 5}, "beta": False, "no": None},
        ),
        (dict[str, float], {"X/EUR": "1.0", "X/eur": "2.0", "xy": "3"}, {"EUR": 1.0, "eur": 2.0}),
        (dict, {"x": '{"A": 1}', "x/version": '"1.10"', "x/z": "{}"}, {"A": 1, "version": "1.10", "z": {}}),
        (Pool | None, {"x/MAXSIZE": "2", "x/Options/Echo": "false"}, Pool(maxSize=2, options={"Echo": False})),
        (dict[str, Database], {"x/EU/PORT": "1", "x/EU/host": "7"}, {"EU": Database(host="7", port=1)}),
        (Any, {"x/a": "0"}, {"a": 0}),
        (bool | str, {"x": "false"}, False),
        (bool | str, {"x": '"false"'}, "false"),
        (list[int] | str, {"x": '"[1]"'}, "[1]"),
        (Annotated[StrictInt, Field(validation_alias="db/port")], {"db/port": "4"}, 4),
        (str | None, {"x": "1.10"}, "1.10"),
        (Decimal, {"x": "1.10"}, Decimal("1.10")),
        (list[int], {"x": '"[1]"'}, [1]),
        (dict[str, Database | None], {"x/a": '"{}"'}, {"a": Database()}),
        (Json[list[int]], {"x": "[1]"}, [1]),
        (Json[list[int]], {"x": '"[1]"'}, [1]),
        (WithCommas, {"x": '["a.org", "b.org"]'}, ["a.org", "b.org"]),
        (WithCommas, {"x": '"a.org,b.org"'}, ["a.org", "b.org"]),
        (WithCommas, {"x": '"[1]"'}, ["[1]"]),
        (WithCommas, {"x": "80"}, ["80"]),
        (Annotated[dict[str, int], NoDecode], {"x": '{"a": 1}', "x/b": "2"}, {"a": 1, "b": 2}),
        (Literal["5"], {"x": "5"}, "5"),
        (NewType("Price", Decimal), {"x": "19.90"}, Decimal("19.90")),
        (TypeAliasType("Price", Decimal | None), {"x": "19.90"}, Decimal("19.90")),
        (TypeAliasType("Version", NewType("Text", str)), {"x": "1.10"}, "1.10"),
        (TypeAliasType("Ports", list[int]), {"x": '"[80]"'}, [80]),
        (TypeAliasType("Same", T, type_params=(T,))[str], {"x": "1.10"}, "1.10"),
        (TypeAliasType("ByName", dict[str, T], type_params=(T,))[str], {"x/a": "1.10"}, {"a": "1.10"}),
        (TypeAliasType("Names", WithCommas), {"x": "80"}, ["80"]),
        (TypeAliasType("Encoded", Json[list[int]]), {"x": "[80]"}, [80]),
        (dict[str, Decimal], {"x": '{"EUR/USD": 1.10}'}, {"EUR/USD": Decimal("1.10")}),
        (dict[str, dict[str, str]], {"x": '{"a/b": {"c": 1.10, "d": true}}'}, {"a/b": {"c": "1.10", "d": "true"}}),
        (dict[str, HTTPStatus], {"x/a": '"OK"', "x/b": '""'}, {"a": HTTPStatus.OK}),
    ],
)
def test_typed_values_keep_their_types(db: Client, kind: Any, stored: dict[str, str], wanted: Any) -> None:
    """At any depth. Fields match in any case, a dictionary's names stay, and a field for text takes a number."""

    class Base(BaseSettings, env_parse_enums=True, env_ignore_empty=True):
        @classmethod
        def settings_customise_sources(cls, settings_cls, **_sources):
            return (SettingsSource(settings_cls, "", db, typed=True),)

    db.put_many(stored)
    assert repr(create_model("Settings", __base__=Base, x=(kind, ...))().x) == repr(wanted)


def test_an_invalid_change_keeps_the_last_valid_settings(db: Client, caplog: pytest.LogCaptureFixture) -> None:
    """No part of it is taken. It is logged without its value, and the next valid one ends the error."""
    with LiveSettings(settings_of(db, "shop/")) as live:
        seen: list[int] = []
        live.on_change(lambda _settings: 1 / 0)
        live.on_change(lambda settings: seen.append(settings.pool_size))
        live.view.wait_for(db.put("shop/pool_size", "8"))
        live.view.wait_for(db.txn([], [put("shop/pool_size", "hunter2"), put("shop/banner", "new")]).revision)
        assert (live.current.pool_size, live.current.banner, type(live.error)) == (8, "none", ValidationError)
        assert "pool_size: Input should be a valid integer" in caplog.text
        assert "hunter2" not in caplog.text
        live.view.wait_for(db.put("shop/pool_size", "9"))
        live.view.wait_for(db.put("shop/unused", ""))
        assert (live.current.pool_size, live.current.banner, live.error, seen) == (9, "new", None, [8, 9])


def test_settings_are_read_at_one_revision(db: Client) -> None:
    """Also if a key changes while they are built; that change is not lost either."""
    settings, revisions = settings_of(db, "shop/"), []

    def build() -> Any:
        first = settings()
        revisions.append(db.put("shop/pool_size", "7") if not revisions else 0)
        assert settings() == first
        return first

    with LiveSettings(build) as live:
        live.view.wait_for(revisions[0])
        assert (live.current.pool_size, live.error) == (7, None)


@pytest.mark.parametrize(
    ("prefixes", "error", "why"),
    [
        ((), TypeError, "has no SettingsSource"),
        (("a/", "b/"), TypeError, "one prefix"),
        (("bad/",), ValueError, "pool"),
    ],
)
def test_invalid_initial_settings_raise(
    db: Client, prefixes: tuple[str, ...], error: type[Exception], why: str
) -> None:
    """A program does not start on settings that are wrong, or that would never change."""
    db.put("bad/pool_size", "0")
    with pytest.raises(error, match=why):
        LiveSettings(settings_of(db, *prefixes))


@pytest.mark.parametrize("typed", [False, True])
def test_stored_keys_that_match_no_settings_field_log_a_warning(
    db: Client, caplog: pytest.LogCaptureFixture, typed: bool
) -> None:
    """They stop no start, even if they are not JSON."""
    _warn_once.cache_clear()  # this process may have run the test on the other kind of store
    name = f"typed-{typed}"
    db.put_many({f"{name}/pool-size": "ask us", f"{name}/database/prot": "a b", f"{name}/DATABASE/PORT": "1"})
    assert settings_of(db, f"{name}/", typed=typed)().database.port == 1
    assert f"2 stored keys: '{name}/database/prot', '{name}/pool-size'" in caplog.text
    settings_of(db, name, typed=typed)()
    assert f"Did you mean the prefix '{name}/'" in caplog.text


def test_async_callback_runs_on_the_event_loop_that_registered_it(db: Client) -> None:
    """The callback can therefore use the program's queues and connections."""

    async def serve() -> None:
        seen: asyncio.Queue[Any] = asyncio.Queue()
        with LiveSettings(settings_of(db, "shop/")) as live:

            @live.on_change
            async def changed(settings: Any) -> None:
                await seen.put((settings.pool_size, asyncio.get_running_loop()))

            db.put("shop/pool_size", "8")
            assert await asyncio.wait_for(seen.get(), DEADLINE_S) == (8, asyncio.get_running_loop())

    asyncio.run(serve())


@pytest.mark.parametrize("build", [LiveSettings, lambda model: model()], ids=["live", "plain"])
def test_startup_validation_error_hides_values(db: Client, build: Any) -> None:
    """Its traceback ends up in logs."""
    db.put("shop/pool_size", "hunter2")
    with pytest.raises(ValidationError, match="int_parsing") as raised:
        build(settings_of(db, "shop/"))
    assert "hunter2" not in "".join(traceback.format_exception(raised.value))


def test_settings_model_with_types_defined_inside_a_function_loads_and_hides_values(db: Client) -> None:
    """The model cannot be rebuilt with `hide_input_in_errors`, because a rebuild cannot see the local types."""

    class Settings(settings_of(db, "shop/"), title="Shop"):
        outer: Outer

    class Inner(BaseModel):
        size: int

    @dataclass
    class Outer:
        inner: Inner

    Settings.model_rebuild()
    db.put("shop/outer", '{"inner": {"size": 1}}')
    assert Settings().outer == Outer(Inner(size=1))

    db.put("shop/outer", '{"inner": {"size": "hunter2"}}')
    with pytest.raises(ValidationError, match=r"for Shop\nouter\.inner\.size") as raised:
        Settings()
    assert "hunter2" not in "".join(traceback.format_exception(raised.value))


PROJECT = """
from pydantic import BeforeValidator
from pydantic_settings import NoDecode, BaseSettings
from raftkv_client import Client
from raftkv_client.contrib.pydantic_settings import LiveSettings, SettingsSource
Client().put("shop/size", "1")
class Settings(BaseSettings):
    size: int
    @classmethod
    def settings_customise_sources(cls, settings_cls, **sources):
        return (SettingsSource(settings_cls, "shop/"),)
live = LiveSettings(Settings)
def test_size(raftkv):
    assert live.current.size == 1
    live.view.wait_for(raftkv.client.put("shop/size", "20"))
    assert live.current.size == 20
"""


@pytest.mark.long
def test_settings_created_at_import_time_work_under_pytest(tmp_path: Path) -> None:
    """One line of configuration is enough, even if `conftest.py` imports the settings."""
    (tmp_path / "pytest.ini").write_text("[pytest]\nraftkv_at_import = true")
    (tmp_path / "conftest.py").write_text("import test_project")
    (tmp_path / "test_project.py").write_text(PROJECT)
    subprocess.run([sys.executable, "-m", "pytest", "-q"], cwd=tmp_path, check=True)


def test_live_settings_are_read_from_the_clients_namespace(db: Client, store_url: str) -> None:
    """The same prefix in a second namespace is refused, instead of being read from the first."""
    with Client(store_url, namespace="staging") as staging:
        db.put_many({"shop/pool_size": "1", "staging/shop/pool_size": "2"})
        assert settings_of(staging, "shop/")().pool_size == 2
        with LiveSettings(settings_of(staging, "shop/")) as live:
            live.view.wait_for(staging.put("shop/pool_size", "3"))
            assert live.current.pool_size == 3
        with pytest.raises(TypeError, match="not both 'shop/' and 'staging/shop/'"):
            LiveSettings(lambda: [settings_of(each, "shop/")() for each in (db, staging)])
