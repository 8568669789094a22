"""Lets a public function take its arguments under the names that an earlier release gave them."""

from __future__ import annotations

import inspect
from collections.abc import Callable
from functools import wraps
from typing import Any, TypeVar, cast

__all__ = ["renamed_arguments"]

_Function = TypeVar("_Function", bound=Callable[..., Any])


def renamed_arguments(**renamed: str) -> Callable[[_Function], _Function]:
    """Return a decorator that accepts old keyword names, given as `old_name="new_name"`.

    The signature lists the old names last.
    """

    def decorate(function: _Function) -> _Function:
        @wraps(function)
        def call(*arguments: Any, **keywords: Any) -> Any:
            old = {renamed[name]: keywords.pop(name) for name in renamed if name in keywords}
            return function(*arguments, **keywords, **old)

        signature = inspect.signature(function)
        aliases = [inspect.Parameter(name, inspect.Parameter.KEYWORD_ONLY, default=None) for name in renamed]
        vars(call).update(
            renamed=renamed, __signature__=signature.replace(parameters=[*signature.parameters.values(), *aliases])
        )
        return cast("_Function", call)

    return decorate
