"""Variants of other libraries in which a private part is gone."""

import asyncio
import inspect
import textwrap


def task_without(name, coroutine, loop=None, **options):
    """Start a task that hides an attribute from Python code. asyncio's C code still has it."""

    def missing(_task):
        raise AttributeError(name)

    members = {name: property(missing), "__repr__": object.__repr__}  # asyncio's own is in Python
    return type("Task", (asyncio.Task,), members)(coroutine, loop=loop, **options)


def renamed(function, old, new):
    """Return a copy of `function` in whose source `old` is replaced by `new`."""
    source, defined = textwrap.dedent(inspect.getsource(function)), {}
    assert old in source
    exec(source.replace(old, new), function.__globals__, defined)
    (copy,) = defined.values()
    return copy
