"""Notebooks: a cell that is run again makes a new node in the place of the one before.

IPython keeps the output of each cell, and `await node.start()` outputs the node. Without this
module, the nodes of earlier runs would never be collected, and would keep running unseen.
"""

from __future__ import annotations

import contextlib
import re
import sys
from typing import Final
from weakref import WeakValueDictionary

__all__ = ["forget_earlier_run"]

_KEPT: Final = re.compile(r"_{1,3}|_\d+")
"""Names that IPython gives to what was displayed."""

_started: Final = WeakValueDictionary[str, object]()  # by the variable that named it then


def forget_earlier_run(node: object) -> None:
    """Have IPython forget the node that the variable of `node` named before, as an output.

    It is collected, and so closed, unless something else refers to it. Outside IPython, and for a
    node without a variable, this does nothing.
    """
    ipython = sys.modules.get("IPython")
    shell = None if ipython is None else ipython.get_ipython()
    if shell is None:
        return
    variables = {x: value for x, value in [*shell.user_ns.items()] if not _KEPT.fullmatch(x)}
    for name in [name for name, value in variables.items() if value is node]:
        before, _started[name] = _started.get(name), node
        if before is None or any(value is before for value in variables.values()):
            continue
        if outputs := [name for name, value in shell.user_ns.items() if value is before]:
            with contextlib.suppress(AttributeError):  # of a shell that has run nothing yet
                shell.del_var(outputs[0])  # under all of its names
