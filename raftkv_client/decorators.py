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
        # A set's order depends on the process's random hash seed.
        if has_address or isinstance(value, set | frozenset):
            raise TypeError(
                f"a {type(value).__name__} formats differently in each process, so it cannot name a lock; use "
                "one of its attributes, as in {user.id}, or a sorted list"
            )
        return converted


def lock_calls(
    lock: Callable[..., Any], template: str, *, wait: Seconds | None, skip: bool, is_async: bool
) -> Callable[[Function], Function]:
    """Return a decorator that holds a distributed lock during each call of a function.

    `lock` is `Client.lock`, or `AsyncClient.lock` if `is_async`. `template` names the lock, and may use the call's
    arguments. If the lock is still taken after `wait` seconds, the call raises Held, or returns None with `skip`.
    """
    if not isinstance(template, str):
        raise TypeError('the lock name is missing; pass one, as in @db.locked("report-{day}")')
    if skip and wait is None:
        wait = 0
    lock = partial(lock, wait=wait)

    def decorate(function: Function) -> Function:
        _check_function_kind(function, is_async=is_async)
        lock_name = _LockName(template, function)

        def sync_wrapper(*arguments: Any, **options: Any) -> Any:
            with _suppress_held_if(skip=skip) as held_suppressor, lock(lock_name.of_call(arguments, options)):
                # Suppression ends here, or a Held from another lock inside the function would be swallowed.
                held_suppressor.pop_all()
                result = function(*arguments, **options)
                _refuse_coroutine(result)
                return result

        async def async_wrapper(*arguments: Any, **options: Any) -> Any:
            with _suppress_held_if(skip=skip) as held_suppressor:
                async with lock(lock_name.of_call(arguments, options)):
                    held_suppressor.pop_all()
                    return await function(*arguments, **options)

        return wraps(function)(async_wrapper if is_async else sync_wrapper)

    return decorate


def _refuse_coroutine(result: object) -> None:
    """Raise TypeError if a function's result is a coroutine, which is closed so that Python does not warn of it."""
    if inspect.iscoroutine(result):
        result.close()
        raise TypeError(
            "the decorated function returned a coroutine, which would run without the lock; use `AsyncClient.locked`"
        )


def _check_function_kind(function: Function, *, is_async: bool) -> None:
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


def _suppress_held_if(*, skip: bool) -> ExitStack:
    """Return a context that suppresses Held during acquisition.

    After `pop_all`, the function's own Held propagates.
    """
    stack = ExitStack()
    if skip:
        stack.enter_context(suppress(Held))
    return stack
