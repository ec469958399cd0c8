"""The pytest plugin of crdtpubsub, which pytest loads automatically.

A module beside the package: each run of pytest on a machine loads it, and should not load sockets.
"""

import sys
from collections.abc import Iterator, Sequence
from importlib.machinery import ModuleSpec, PathFinder
from types import ModuleType

import pytest

__all__ = ["crdtpubsub_cluster"]


class _PlainImports:
    """Finds the modules of the package ahead of pytest's import hook.

    That hook rewrites the asserts of all packages that ship with a plugin, which takes seconds.
    """

    def find_spec(
        self, name: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        """Return the ordinary spec for a module of the package, and None for others."""
        is_ours = name.partition(".")[0] == "crdtpubsub"
        return PathFinder.find_spec(name, path, target) if is_ours else None


@pytest.hookimpl(tryfirst=True)
def pytest_load_initial_conftests(early_config: pytest.Config) -> None:
    """Install `_PlainImports` before a `conftest.py` or another plugin imports the program."""
    finder = _PlainImports()
    sys.meta_path.insert(0, finder)
    early_config.add_cleanup(lambda: sys.meta_path.remove(finder))


def pytest_runtest_logfinish() -> None:
    """Keep the variables of a `private_cluster` out of later tests. All teardowns have run."""
    if testing := sys.modules.get("crdtpubsub.testing"):
        testing._restore_environment_again()  # noqa: SLF001


@pytest.fixture
def crdtpubsub_cluster() -> Iterator[None]:
    """Isolate the test in its own cluster: its nodes discover only each other.

    Tests can run in parallel, as with `pytest -n 4`, and while the application is running. The code
    under test creates its nodes as usual, including in processes that the test starts. A second
    node in the test plays the other worker:

        from crdtpubsub import SyncNode

        def greet(name):  # the program
            with SyncNode.from_env() as node:
                node.publish("greetings", name)

        def test_a_greeting_reaches_the_other_worker(crdtpubsub_cluster):
            with SyncNode.from_env() as other, other.subscribe("greetings") as messages:
                greet("Ann")
                assert messages.get(timeout=10).data == "Ann"

    In `async def` tests, use `Node`. To isolate every test of a project, add
    `usefixtures = ["crdtpubsub_cluster"]` to the pytest configuration; for a node that many tests
    share, use `crdtpubsub.testing.private_cluster` in a fixture of that scope.
    """
    from crdtpubsub.testing import private_cluster  # noqa: PLC0415

    with private_cluster():
        yield
