"""Notebooks: lets the node of a cell close when the cell is run again and replaces it.

IPython keeps the output of each cell, and `await node.start()` outputs the node. Without this
module, the nodes of earlier runs would never be collected, and would keep running unseen.
"""

import contextlib
import re
import sys
import warnings
from typing import Any, Final
from weakref import WeakKeyDictionary, WeakValueDictionary

from crdtpubsub._runtime.runtime import Runtime

_OUTPUT_NAME: Final = re.compile(r"_{1,3}|_\d+")
"""The variables in which IPython keeps the outputs of cells: `_`, `__`, `___`, `_1`, `_2`, ..."""

_started: Final = WeakValueDictionary[str, object]()
"""The name of a variable -> the node that it last held when that node started."""

_runs: Final = WeakKeyDictionary[Runtime, tuple[str, int]]()
"""A node -> the text of the cell that started it, and the number of that run."""


def _shell() -> Any:
    """Return the running IPython shell, or None outside IPython."""
    ipython = sys.modules.get("IPython")
    return None if ipython is None else ipython.get_ipython()


def warn_of_earlier_runs(runtime: Runtime) -> None:
    """Warn if the nodes of this cell pile up, because tasks or outputs refer to them."""
    # IPython keeps the text of every cell that has run in `_ih`, the current one last.
    if (shell := _shell()) is None or not (cells := shell.user_ns.get("_ih")):
        return
    _runs[runtime] = cells[-1], len(cells)
    # The runs of this cell that have a running node, including the current run.
    runs = {n for other, (cell, n) in [*_runs.items()] if cell == cells[-1] and other.running}
    # One earlier run is normal: variables of later cells may hold its node until they run again.
    if len(runs) > 2:
        warnings.warn(
            f"the nodes of {len(runs) - 1} earlier runs of this cell are still running, with their "
            "members; close a node before replacing it, or use Node.shared()",
            stacklevel=3,
        )


def forget_earlier_run(node: object) -> None:
    """Drop IPython's cached outputs of the earlier node that had the same variable as `node`.

    The earlier node is then collected, and so closed, unless something else refers to it. Do
    nothing outside IPython, or for a node without a variable.
    """
    if (shell := _shell()) is None:
        return
    variables = {x: value for x, value in [*shell.user_ns.items()] if not _OUTPUT_NAME.fullmatch(x)}
    for name in [name for name, value in variables.items() if value is node]:
        before = _started.get(name)
        _started[name] = node
        if before is None or any(value is before for value in variables.values()):
            continue  # there is no earlier node, or one of the user's variables still holds it
        if outputs := [name for name, value in shell.user_ns.items() if value is before]:
            with contextlib.suppress(AttributeError):  # of a shell that has run nothing yet
                shell.del_var(outputs[0])  # IPython deletes the object under all of its names
