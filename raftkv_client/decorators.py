"""Runs each call of a function under a lock: see `Client.locked`. Each call gets a lock object of its own."""

from __future__ import annotations

import inspect
import re
from collections.abc import Callable
from contextlib import ExitStack, suppress
from functools import partial, wraps
from string import Formatter
from typing import Any

from raftkv_client.errors import Held
from raftkv_client.values import Seconds

__all__ = ["lock_calls"]

Function = Callable[..., Any]


class _LockName(Formatter):
    """Fills a template such as `report-{user.id}` with the arguments of a call."""

    def __init__(self, template: str, function: Function) -> None:
        self._template = template
        self._signature = inspect.signature(function)
        for _text, field, _spec, _conversion in self.parse(template):
            if field is not None and re.split(r"[.\[]", field)[0] not in self._signature.parameters:
                known = ", ".join(self._signature.parameters) or "none"
                raise TypeError(f"the lock name uses {{{field}}}, but the function's parameters are: {known}")

    def of_call(self, arguments: tuple[Any, ...], options: dict[str, Any]) -> str:
        bound = self._signature.bind(*arguments, **options)
        bound.apply_defaults()
        return self.vformat(self._template, (), bound.arguments)

    def convert_field(self, value: Any, conversion: str | None) -> Any:
        """Convert an argument for the lock's name. Raises TypeError if its text would differ between processes."""
        converted = super().convert_field(value, conversion)
        has_address = not isinstance(value, str) and re.search(r" at 0x[0-9a-fA-F]+>", format(converted))
        if has_address or isinstance(value, set | frozenset):  # the order of a set follows a random hash
            raise TypeError(
                f"a {type(value).__name__} formats differently in each process, so it cannot name a lock; use "
                "one of its attributes, as in {user.id}, or a sorted list"
            )
        return converted


def lock_calls(
    lock: Callable[..., Any], template: str, *, wait: Seconds | None, skip: bool, is_async: bool
) -> Callable[[Function], Function]:
    """Return a decorator that runs each call under a lock.

    `lock` is `Client.lock`, or `AsyncClient.lock` if `is_async`.
    """
    if not isinstance(template, str):
        raise TypeError('the lock name is missing; pass one, as in @db.locked("report-{day}")')
    lock = partial(lock, wait=0 if skip and wait is None else wait)

    def decorate(function: Function) -> Function:
        _check_kind(function, is_async=is_async)
        name = _LockName(template, function)

        def call(*arguments: Any, **options: Any) -> Any:
            with _skip_if_held(skip=skip) as skipping, lock(name.of_call(arguments, options)):
                skipping.pop_all()  # the lock is taken, so a Held from the function must propagate
                result = function(*arguments, **options)
                if inspect.iscoroutine(result):
                    result.close()
                    raise TypeError(
                        "the decorated function returned a coroutine, which would run without the lock; "
                        "use `AsyncClient.locked`"
                    )
                return result

        async def await_call(*arguments: Any, **options: Any) -> Any:
            with _skip_if_held(skip=skip) as skipping:
                async with lock(name.of_call(arguments, options)):
                    skipping.pop_all()
                    return await function(*arguments, **options)

        return wraps(function)(await_call if is_async else call)

    return decorate


def _check_kind(function: Function, *, is_async: bool) -> None:
    """Raise TypeError if the function is a generator, or its sync or async kind does not match the client.

    Another decorator may wrap an `async def` in a plain function, which either runs or only returns the coroutine.
    """
    layers = function, inspect.unwrap(function)
    if any(map(inspect.isgeneratorfunction, layers)) or any(map(inspect.isasyncgenfunction, layers)):
        raise TypeError("`locked` cannot decorate a generator; take the lock inside it, with `db.lock`")
    if not is_async and inspect.iscoroutinefunction(function):
        raise TypeError("waiting for the lock would block the event loop; use `AsyncClient.locked`")
    if is_async and not any(map(inspect.iscoroutinefunction, layers)):
        raise TypeError("`AsyncClient.locked` needs an `async def`; for this function, use `Client.locked`")


def _skip_if_held(*, skip: bool) -> ExitStack:
    """Return a context that suppresses Held during acquisition.

    After `pop_all`, the function's own Held propagates.
    """
    stack = ExitStack()
    if skip:
        stack.enter_context(suppress(Held))
    return stack
