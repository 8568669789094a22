"""Runs each call of a function under a lock: see `Client.locked`. Each call gets a lock object of its own."""

from __future__ import annotations

import inspect
import re
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager, AbstractContextManager, AsyncExitStack, ExitStack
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

    def format_field(self, value: Any, format_spec: str) -> str:
        text = format(value, format_spec)
        if not isinstance(value, str) and re.search(r" at 0x[0-9a-fA-F]+>", text):
            raise TypeError(
                f"a {type(value).__name__} has another text in each process, so it cannot name a lock; use "
                "one of its attributes, as in {user.id}"
            )
        return text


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
            with ExitStack() as stack:
                try:
                    stack.enter_context(lock(name.of_call(arguments, options)))
                except Held:
                    if skip:
                        return None
                    raise
                return function(*arguments, **options)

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
            async with AsyncExitStack() as stack:
                try:
                    await stack.enter_async_context(lock(name.of_call(arguments, options)))
                except Held:
                    if skip:
                        return None
                    raise
                return await function(*arguments, **options)

        return call

    return decorate
