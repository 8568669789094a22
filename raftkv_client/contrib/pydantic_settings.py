"""Settings from the keys of a prefix, for pydantic-settings: read once, or kept current.

```
class Settings(BaseSettings):
    pool_size: int = 5

    @classmethod
    def settings_customise_sources(cls, settings_cls, **sources):
        return *sources.values(), SettingsSource(settings_cls, "shop/")

live = LiveSettings(Settings)
```
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Awaitable, Callable, Mapping
from contextlib import closing, nullcontext
from contextvars import ContextVar
from functools import lru_cache, partial
from inspect import isawaitable
from typing import Any, Final, Generic, NamedTuple, TypeVar, cast

from pydantic import AliasPath, ValidationError
from pydantic.fields import FieldInfo
from pydantic_core import CoreConfig, SchemaValidator
from pydantic_settings import BaseSettings, EnvSettingsSource, SettingsError
from pydantic_settings.sources.types import EnvNoneType
from pydantic_settings.sources.utils import parse_env_vars

from raftkv_client.client import Client
from raftkv_client.contrib.nested_settings import TypedDocument, input_type
from raftkv_client.snapshots import Snapshot
from raftkv_client.steps.view_sync import log
from raftkv_client.view import View

__all__ = ["LiveSettings", "SettingsSource"]

S = TypeVar("S", bound=BaseSettings)
F = TypeVar("F", bound=Callable[[Any], object])

_NAMED_KEYS_MAX: Final = 20
_REBUILDING: Final = threading.RLock()
_NULL: Final = "\0null"
"""Stands for JSON's null, because None tells the library that a field has no value."""
_READER: Final[ContextVar[Callable[[Client | None, str], Mapping[str, bytes]] | None]] = ContextVar(
    "reader", default=None
)
"""Gives a source the keys while live settings are rebuilt."""


class SettingsSource(EnvSettingsSource):
    """Reads the keys of a prefix at one revision, like environment variables: `database/port` is the field `port` of
    the model `database`, and lists and dictionaries are JSON. Raises RequestError if the store cannot be read.

    It ignores `env_prefix` and `env_nested_delimiter`, and always nests with `/`. Case does not matter in a field's
    name, and a key that matches no field is ignored. Values may be secrets, so it turns on `hide_input_in_errors`,
    unless your model sets that option. A message from your own validator can still contain a value.

    With `typed`, it also reads a number into a `str` field, and the JSON inside a string into a `list` field.

    client: by default one from RAFTKV_URL and the other variables.
    typed: every value is JSON, as `raftkv import --typed` stores it. It keeps its type, and the names in a
        dictionary keep their case.
    """

    def __init__(
        self, settings_cls: type[BaseSettings], prefix: str, client: Client | None = None, *, typed: bool = False
    ) -> None:
        self._prefix = prefix
        self._client = client
        self._is_typed = typed
        _hide_values_in_errors(settings_cls)
        none = _NULL if typed else None
        super().__init__(
            settings_cls, env_prefix="", env_nested_delimiter="/", env_nested_max_split=0, env_parse_none_str=none
        )

    def __repr__(self) -> str:
        return f"SettingsSource({self._prefix!r})"

    def __call__(self) -> dict[str, Any]:
        """Return the values for the settings' fields, and warn once of stored keys that match no field."""
        unused_keys = tuple(self._document.unused(self._field_types_by_path()))
        if unused_keys:
            _warn_once(self.settings_cls.__name__, self._prefix, unused_keys)

        try:
            return super().__call__()
        except SettingsError as error:
            # pydantic-settings wraps this source's own error, which is more useful because it identifies the key.
            if isinstance(error.__cause__, SettingsError):
                raise error.__cause__ from None
            raise

    def _field_types_by_path(self) -> dict[str, Any]:
        """Map each name or alias of a settings field to its type; `Any` if the field is only a part of that value."""
        return {
            path: Any if isinstance(field.validation_alias, AliasPath) else field.annotation
            for name, field in self.settings_cls.model_fields.items()
            for _key, path, _is_complex in self._extract_field_info(field, name)
        }

    def _load_env_vars(self) -> Mapping[str, str | None]:
        """Read the keys, which stand in for the environment variables of the base class."""
        values = (_READER.get() or _read)(self._client, self._prefix)
        # pydantic refuses text that was no UTF-8, but only in a field.
        texts = {name: value.decode("utf-8", "surrogateescape") for name, value in values.items()}
        self._document = TypedDocument(self._prefix, texts, self.config)
        if not self._is_typed:
            return parse_env_vars(texts, self.case_sensitive, self.env_ignore_empty, self.env_parse_none_str)
        # The library finds a field's path by its name and aliases, and passes it to `prepare_field_value`.
        return {path: path for path in self._document.paths()}

    def prepare_field_value(self, field_name: str, field: FieldInfo, value: Any, value_is_complex: bool) -> Any:
        """Return a field's value. With `typed`, `value` is a path, whose JSON is read from the document."""
        if self._is_typed and value is not None:
            value = self._document.read(value, input_type(field))
            if value is None:
                return EnvNoneType(_NULL)
            if not isinstance(value, str) or value_is_complex or self._field_is_complex(field)[0]:
                return value
        return super().prepare_field_value(field_name, field, value, value_is_complex)


def _hide_values_in_errors(model: type[BaseSettings]) -> None:
    """Enable `hide_input_in_errors` on the model, since validation errors would otherwise reveal other settings."""
    # During a rebuild the model has no validator, so other threads must wait.
    with _REBUILDING:
        if "hide_input_in_errors" not in model.model_config:
            model.model_config["hide_input_in_errors"] = True
            previous_parts = {name: part for name, part in vars(model).items() if name.startswith("__pydantic_")}
            # The rebuild fails if the model refers to types that are visible only where it was defined.
            if not model.model_rebuild(force=True, raise_errors=False):
                for name, part in previous_parts.items():
                    setattr(model, name, part)
                if model.__pydantic_complete__:
                    _replace_validator(model)


def _replace_validator(model: type[BaseSettings]) -> None:
    """Make a validator with the model's current options from its existing schema, which has all types resolved."""
    options = {name: value for name, value in model.model_config.items() if name in CoreConfig.__annotations__}
    options["title"] = model.model_config.get("title") or model.__name__
    model.__pydantic_validator__ = SchemaValidator(model.__pydantic_core_schema__, cast("CoreConfig", options))


@lru_cache(maxsize=64)
def _warn_once(model: str, prefix: str, unused: tuple[str, ...]) -> None:
    keys = ", ".join(repr(prefix + name) for name in unused[:_NAMED_KEYS_MAX])
    remedy = "A key is the prefix and a field's name, nested by / and without `env_prefix`"
    if any(name.startswith("/") for name in unused) and not prefix.endswith("/"):
        remedy = f"Did you mean the prefix {prefix + '/'!r}?"
    log.warning("settings model %s has no field for %d stored keys: %s. %s", model, len(unused), keys, remedy)


def _read(client: Client | None, prefix: str) -> Mapping[str, bytes]:
    with nullcontext(client) if client else closing(Client()) as db:
        return {entry.key.removeprefix(prefix): entry.value for entry in db.range(prefix)}


class _Built(NamedTuple):
    settings: Any
    error: Exception | None


class LiveSettings(Generic[S]):
    """Builds settings again whenever the keys of their `SettingsSource` change, each time from one revision.

    `build` is the settings class, or a function that calls it. Exceptions from the first build propagate. Afterwards,
    an invalid change keeps the last valid settings, and is logged.

    An async callback runs on the event loop that was running when it was added, or else on a loop of its own.
    """

    def __init__(self, build: Callable[[], S]) -> None:
        self._build = build
        self._view: View[bytes] | None = None
        self._prefix = ""
        self._snapshot: Snapshot[bytes] | None = None
        self._callbacks: tuple[Callable[[S], object], ...] = ()
        self._has_begun = threading.Event()
        self._built: _Built | None = None
        try:
            self._built = _Built(self._build_from_view(), None)
        except BaseException:
            self.close()
            raise
        finally:
            self._has_begun.set()

    def __enter__(self) -> LiveSettings[S]:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Stop watching for changes. `current` keeps its last value."""
        if self._view is not None:
            self._view.close()

    @property
    def current(self) -> S:
        """The last valid settings. Reading this sends no request; keep the result for fields that belong together."""
        # This restarts the view's updates after a fork.
        self.view.snapshot()
        assert self._built is not None
        settings: S = self._built.settings
        return settings

    @property
    def error(self) -> Exception | None:
        """The validation error of the latest keys; None if `current` reflects them."""
        return self._built and self._built.error

    @property
    def view(self) -> View[bytes]:
        """The underlying view, with `age`, `connected` and `wait_for`.

        When `wait_for` returns, the settings are rebuilt.
        """
        assert self._view is not None
        return self._view

    def on_change(self, callback: F) -> F:
        """Call `callback(settings)` in the view's thread after each valid change. This works as a decorator too.

        An async callback runs on the event loop that is running at registration, or else on a new loop.
        """
        try:
            loop = asyncio.get_running_loop()
        except RuntimeError:
            loop = None
        self._callbacks += (partial(_call, callback, loop),)
        return callback

    def _build_from_view(self) -> S:
        """Build the settings, with their `SettingsSource` reading from one snapshot of the view."""
        self._snapshot = None
        reset = _READER.set(self._read)
        try:
            settings = self._build()
        finally:
            _READER.reset(reset)
        if self._view is None:
            raise TypeError(f"{self._build!r} has no SettingsSource; add one in its `settings_customise_sources`")
        return settings

    def _read(self, client: Client | None, prefix: str) -> Mapping[str, bytes]:
        """Return the keys of `prefix` for the settings that are being built. The first call starts watching them."""
        # A mocked client may lack this attribute.
        operations = getattr(client, "_operations", None)
        full_prefix = operations.namespace.prefix + prefix if operations else prefix
        if self._view is None:
            self._view = (client or Client()).view(prefix, decode=bytes)
            self._prefix = full_prefix
            self._view.on_change(self._rebuild)

        if full_prefix != self._prefix:
            raise TypeError(f"live settings follow one prefix, not both {self._prefix!r} and {full_prefix!r}")
        # Each build starts without a snapshot, and all its reads then share one, so that they see the same revision.
        if self._snapshot is None:
            self._snapshot = self._view.snapshot()
        return self._snapshot

    def _rebuild(self, _names: frozenset[str]) -> None:
        """Build the settings again after a change, and notify the callbacks if they are valid and differ."""
        self._has_begun.wait()
        if self._built is None:
            return

        last = self._built.settings
        try:
            settings = self._build_from_view()
        except Exception as error:  # noqa: BLE001 - a model's validators may raise anything
            self._built = _Built(last, error)
            log.error("keeping the last valid settings of %r: %s", self._prefix, _in_one_line(error))
            return

        self._built = _Built(settings, None)
        if settings != last:
            self._notify(settings)

    def _notify(self, settings: S) -> None:
        for callback in self._callbacks:
            try:
                callback(settings)
            except Exception:  # noqa: BLE001 - the other callbacks must still run
                log.exception("callback %r of the settings of %r failed", callback, self._prefix)


def _call(callback: Callable[[S], object], loop: asyncio.AbstractEventLoop | None, settings: S) -> None:
    """Call a change callback. If it is async, run it on `loop`, or on a new loop if that is missing or closed."""
    result = callback(settings)
    if not isawaitable(result):
        return
    if loop is None or loop.is_closed():
        asyncio.run(_finish(result))
    else:
        asyncio.run_coroutine_threadsafe(_finish(result), loop)


async def _finish(call: Awaitable[object]) -> None:
    try:
        await call
    except Exception:  # noqa: BLE001 - nobody waits for the result
        log.exception("callback %r of live settings failed", call)


def _in_one_line(error: Exception) -> str:
    if not isinstance(error, ValidationError):
        return str(error)
    return "; ".join(f"{'/'.join(map(str, each['loc']))}: {each['msg']}" for each in error.errors())
