"""The names under which the user has typed the arguments of a node, for its error messages.

The same argument is `bind` in a call, `CRDTPUBSUB_BIND` in the environment and `--bind` in a shell.
So a command creates its node inside `with spelling({"bind": "--bind"})`, and the code that raises
an error writes `spelled("bind")`.
"""

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar
from types import MappingProxyType
from typing import Final

_IN_A_CALL: Final = MappingProxyType({"secret": "secret=", "insecure": "insecure=True"})
"""The default, for a call in Python. An argument that is not listed is shown by its plain name."""

_spelling: Final[ContextVar[Mapping[str, str]]] = ContextVar("spelling", default=_IN_A_CALL)


def spelled(argument: str) -> str:
    """Return the name by which the user has given this argument of `Node`, or would give it."""
    return _spelling.get().get(argument, argument)


@contextmanager
def spelling(names: Mapping[str, str]) -> Iterator[None]:
    """Use these names for the arguments in this context. The other names stay as they are."""
    token = _spelling.set({**_spelling.get(), **names})
    try:
        yield
    finally:
        _spelling.reset(token)
