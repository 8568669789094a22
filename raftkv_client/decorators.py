"""Runs each call of a function under a lock: see `Client.locked`. Each call gets a lock object of its own."""

from __future__ import annotations

import inspect
import re
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager, AbstractContextManager
from functools import wraps
from string import Formatter
from typing import Any

from raftkv_client.errors import Held

__all__ = ["lock_calls", "lock_coroutines"]

Function = Callable[..., Any]


class _LockName(Formatter):
    """Fills a template such as `report-{user.id}` with the arguments of a call."""

    def __init__(self, template: str, function: Function) -> None:
        self._template, self._signature = template, inspect.signature(function)
        for _text, field, _spec, _conversion in self.parse(template):
            if field is not None and re.split(r"[.\[]", field)[0] not in self._signature.parameters:
                known = ", ".join(self._signature.parameters) or "none"
                raise TypeError(f"the name has {{{field}}}, but the function's parameters are: {known}")

    def of_call(self, arguments: tuple[Any, ...], options: dict[str, Any]) -> str:
        bound = self._signature.bind(*arguments, **options)
        bound.apply_defaults()
        return self.vformat(self._template, (), bound.arguments)

    def convert_field(self, value: Any, conversion: str | None) -> Any:
        converted = super().convert_field(value, conversion)
        has_address = not isinstance(value, str) and re.search(r" at 0x[0-9a-fA-F]+>", format(converted))
        if has_address or isinstance(value, set | frozenset):  # the order of a set follows a random hash
            raise TypeError(
                f"a {type(value).__name__} has another text in each process, so it cannot name a lock; use "
                "one of its attributes, as in {user.id}, or a sorted list"
            )
        return converted


def _check(template: str) -> None:
    if not isinstance(template, str):
        raise TypeError('give the lock a name, as in @db.locked("report-{day}")')


def _refuse_generator(function: Function) -> None:
    if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
        raise TypeError("a generator runs after its call has returned; take the lock inside it, with `db.lock`")


def lock_calls(
    lock: Callable[[str], AbstractContextManager[Any]], template: str, *, skip: bool
) -> Callable[[Function], Function]:
    _check(template)

    def decorate(function: Function) -> Function:
        _refuse_generator(function)
        if inspect.iscoroutinefunction(function):
            raise TypeError("waiting for the lock would block the event loop; use `locked` of an AsyncClient")
        name = _LockName(template, function)

        @wraps(function)
        def call(*arguments: Any, **options: Any) -> Any:
            may_skip = skip
            try:
                with lock(name.of_call(arguments, options)):
                    may_skip = False
                    return function(*arguments, **options)
            except Held:
                if may_skip:
                    return None
                raise

        return call

    return decorate


def lock_coroutines(
    lock: Callable[[str], AbstractAsyncContextManager[Any]], template: str, *, skip: bool
) -> Callable[[Function], Function]:
    _check(template)

    def decorate(function: Function) -> Function:
        _refuse_generator(function)
        if not inspect.iscoroutinefunction(function):
            raise TypeError("an AsyncClient locks only an `async def`; use `locked` of a Client")
        name = _LockName(template, function)

        @wraps(function)
        async def call(*arguments: Any, **options: Any) -> Any:
            may_skip = skip
            try:
                async with lock(name.of_call(arguments, options)):
                    may_skip = False
                    return await function(*arguments, **options)
            except Held:
                if may_skip:
                    return None
                raise

        return call

    return decorate
