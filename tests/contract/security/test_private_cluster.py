"""The nodes of a `private_cluster`, and of its child processes, meet no others."""

import inspect
import os
import subprocess
import sys
import textwrap
from importlib.metadata import entry_points

import pytest

import pytest_crdtpubsub
from crdtpubsub import ConfigError, SyncNode
from crdtpubsub.testing import private_cluster
from tests.support.nodes import WAIT_S
from tests.support.releases import ROOT
from tests.support.systems import needs_unix

pytestmark = pytest.mark.net


def test_nodes_meet_no_others_whatever_the_environment_says(monkeypatch):
    with SyncNode(), SyncNode("tcp://127.0.0.1:*") as outside:
        monkeypatch.setenv("CRDTPUBSUB_SEEDS", outside.endpoint)
        monkeypatch.setenv("CRDTPUBSUB_BIND", "tcp://127.0.0.1:*")
        before = dict(os.environ)
        with private_cluster(), SyncNode.from_env() as program, SyncNode() as other:
            assert [peer.node for peer in other.met(timeout=WAIT_S)] == [program.id]
            assert [peer.node for peer in program.met(timeout=WAIT_S)] == [other.id]
            os.environ["CRDTPUBSUB_SEEDS"] = other.endpoint
        assert dict(os.environ) == before


def test_node_with_addresses_from_before_a_private_cluster_does_not_start(monkeypatch):
    with SyncNode("tcp://127.0.0.1:*") as production:
        monkeypatch.setenv("CRDTPUBSUB_SEEDS", production.endpoint)
        made_at_import = SyncNode()
        with private_cluster():
            with pytest.raises(ConfigError, match="before private_cluster began"):
                made_at_import.start()
            with SyncNode() as made_in_the_test:
                assert not made_in_the_test.met(0, timeout=WAIT_S)
        assert not production.peers()


def test_a_private_cluster_has_its_own_shared_nodes():
    outside = SyncNode.shared()
    for _ in range(2):
        with private_cluster():
            node = SyncNode.shared()
            assert node.id != outside.id
            with SyncNode() as other:
                assert [peer.node for peer in other.met(timeout=10)] == [node.id]
        assert not node.healthy
    assert SyncNode.shared().id == outside.id
    outside.close()


@pytest.mark.parametrize("name", ["bind", "advertise", "broker"])
def test_program_may_pass_an_emptied_variable_to_its_node(name):
    with private_cluster(), SyncNode() as other:
        address = os.environ.get(f"CRDTPUBSUB_{name.upper()}")
        with SyncNode(**{name: address}) as program:
            assert [peer.node for peer in other.met(timeout=10)] == [program.id]
    with pytest.raises(ConfigError, match=name):
        SyncNode(**{name: ""})


CHILDREN = """
import multiprocessing, os, sys
from dotenv import load_dotenv
from crdtpubsub import SyncNode
from crdtpubsub.testing import private_cluster

def greet(text, dotenv):
    if dotenv:
        load_dotenv(".env")
    with SyncNode.from_env() as node:
        node.publish("greetings", text, confirm=30)

def in_child(text, dotenv=False):
    child = context.Process(target=greet, args=(text, dotenv))
    child.start()
    child.join()
    assert child.exitcode == 0, text

if __name__ == "__main__":
    context = multiprocessing.get_context(sys.argv[1])
    with SyncNode() as application, application.subscribe("greetings") as outside:
        with open(".env", "w") as file:
            print(f"CRDTPUBSUB_SEEDS={application.endpoint}", file=file)
            print(f"CRDTPUBSUB_BIND=ipc://{os.environ['XDG_RUNTIME_DIR']}/child", file=file)
        in_child("before")
        for test in ("first", "second"):
            with private_cluster(), SyncNode() as node, node.subscribe("greetings") as inside:
                in_child(test, dotenv=test == "second")
                assert inside.get(timeout=30).data == test
        with private_cluster(), SyncNode(cluster="own") as node:
            with node.subscribe("greetings") as inside:
                in_child("to nobody")
                os.environ["CRDTPUBSUB_CLUSTER"] = "own"
                in_child("own variable")
                del os.environ["CRDTPUBSUB_CLUSTER"]
                assert inside.get(timeout=30).data == "own variable"
        in_child("after")
        assert [outside.get(timeout=30).data for _ in range(2)] == ["before", "after"]
"""


@pytest.mark.slow
@needs_unix("fork and forkserver")
@pytest.mark.parametrize(
    "method", ["fork", "forkserver", pytest.param("spawn", marks=pytest.mark.nightly)]
)
def test_children_stay_in_the_private_cluster(method, tmp_path):
    pytest.importorskip("dotenv")
    (tmp_path / "children.py").write_text(CHILDREN)
    ran = subprocess.run(
        [sys.executable, "-Werror::UserWarning", "children.py", method],
        cwd=tmp_path, env={**os.environ, "PYTHONPATH": str(ROOT)}, capture_output=True, text=True,
        timeout=110, check=False,
    )  # fmt: skip
    assert ran.returncode == 0, ran.stderr
    assert "crdtpubsub:" not in ran.stderr


# ---------------------------------------------------------------- the plugin for pytest


def run_pytest(directory, test, *options, before="pass", **variables):
    """Run a test file that must pass, and return the output. Other plugins would only cost time."""
    (directory / "test_it.py").write_text(test, "utf-8")
    others = [f"-pno:{x.name}" for x in entry_points(group="pytest11") if x.name != "crdtpubsub"]
    program = f"{before}; import pytest; raise SystemExit(pytest.main())"
    ran = subprocess.run(
        [sys.executable, "-c", program, "-q", *others, *options, "test_it.py"],
        cwd=directory, env=os.environ | variables, capture_output=True, text=True, check=False,
    )  # fmt: skip
    assert ran.returncode == 0, ran.stdout + ran.stderr
    return ran.stdout


def example():
    """The test in the help of the fixture."""
    words = inspect.getdoc(inspect.unwrap(pytest_crdtpubsub.crdtpubsub_cluster)) or ""
    lines = words.splitlines()
    begin = next(n for n, line in enumerate(lines) if line.startswith("    "))
    end = next(n for n, line in enumerate(lines) if n > begin and line and line[0] != " ")
    return textwrap.dedent("\n".join(lines[begin:end]))


@pytest.mark.nightly
def test_example_in_the_help_of_the_fixture_passes(tmp_path):
    run_pytest(tmp_path, example(), "-o", "usefixtures=crdtpubsub_cluster", PYTHONPATH=str(ROOT))


IMPORTS = """
import sys

def test_imports():
    import crdtpubsub.testing

    modules = [module for name, module in sys.modules.items() if name.startswith("crdtpubsub")]
    modules = [module for module in modules if hasattr(module, "__file__")]  # others serve pickles
    assert len(modules) > 1
    assert {type(module.__loader__).__name__ for module in modules} == {"SourceFileLoader"}
"""


@pytest.mark.slow
@pytest.mark.parametrize("before", ["pass", "import crdtpubsub"])
def test_pytest_neither_rewrites_the_package_nor_warns(before, tmp_path):
    """pytest rewrites the packages that an installed wheel lists beside its plugin."""
    wheel = tmp_path / "crdtpubsub-0.dist-info"
    wheel.mkdir()
    (wheel / "METADATA").write_text("Name: crdtpubsub\nVersion: 0\n")
    (wheel / "RECORD").write_text("crdtpubsub/__init__.py,,\npytest_crdtpubsub.py,,\n")
    (wheel / "entry_points.txt").write_text("[pytest11]\ncrdtpubsub = pytest_crdtpubsub\n")
    for name in ("crdtpubsub", "pytest_crdtpubsub.py"):
        (tmp_path / name).symlink_to(ROOT / name)
    run_pytest(tmp_path, IMPORTS, "-Werror", before=before)


PATCHED_INSIDE = """
import os

import pytest
from crdtpubsub import SyncNode
from crdtpubsub.testing import private_cluster

def variables():
    return {name: value for name, value in os.environ.items() if name.startswith("CRDTPUBSUB_")}

BEFORE = variables()

def patch_all(monkeypatch):
    for name in ("SEEDS", "BIND", "ADVERTISE", "STATE_DIR", "RUNTIME_DIR"):
        monkeypatch.setenv(f"CRDTPUBSUB_{name}", "patched")
    monkeypatch.delenv("CRDTPUBSUB_BROKER")

@pytest.fixture(autouse=True)
def begins_as_the_first_test():
    assert variables() == BEFORE

def test_monkeypatch_outlives_the_fixture(monkeypatch, crdtpubsub_cluster):
    patch_all(monkeypatch)

def test_fixture_outlives_monkeypatch(crdtpubsub_cluster, monkeypatch):
    patch_all(monkeypatch)

def test_nested_contexts(monkeypatch):
    with private_cluster(), private_cluster():
        patch_all(monkeypatch)

def test_later_node_accepts_the_environment():
    SyncNode()
"""


@pytest.mark.slow
def test_monkeypatch_inside_leaves_no_variable_to_later_tests(tmp_path):
    assert "4 passed" in run_pytest(tmp_path, PATCHED_INSIDE, CRDTPUBSUB_STATE_DIR=str(tmp_path))
