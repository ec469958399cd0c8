"""Runs tests that are coroutine functions."""

import asyncio
import os
from collections.abc import Callable, Coroutine
from functools import wraps
from typing import Any, Final

LOOP: Final = getattr(asyncio, "ProactorEventLoop", None)
"""The default of Windows. Importing Daphne would select a loop that cannot start processes."""

EAGER: Final = "EAGER_TASKS"
"""With this environment variable, the tests run under `asyncio.eager_task_factory`."""


def async_test[**P](test: Callable[P, Coroutine[Any, Any, None]]) -> Callable[P, None]:
    """Turn a coroutine function into a synchronous test."""

    @wraps(test)
    def run(*args: P.args, **kwargs: P.kwargs) -> None:
        with asyncio.Runner(loop_factory=LOOP) as runner:
            if EAGER in os.environ:
                runner.get_loop().set_task_factory(asyncio.eager_task_factory)
            try:
                runner.run(test(*args, **kwargs))
            except BaseException:
                for task in asyncio.all_tasks(runner.get_loop()):  # shows where a test hangs
                    print(task.get_name(), *_await_chain(task.get_coro()), sep=" > ")
                raise

    return run


def _await_chain(coroutine):
    while frame := getattr(coroutine, "cr_frame", None):
        yield f"{frame.f_code.co_qualname}:{frame.f_lineno}"
        coroutine = coroutine.cr_await
