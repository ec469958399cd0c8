"""Documented differences of macOS, imitated in a child process. On macOS they are real."""

import subprocess
import sys
from textwrap import dedent

import pytest

from tests.support.releases import ROOT
from tests.support.systems import needs_unix

pytestmark = [pytest.mark.net, needs_unix("fork, resource limits or ipc://")]

IMITATION = """
import asyncio, errno, os, resource, signal, socket, stat, sys, sysconfig
import zmq

sysconfig.get_config_vars()  # reads a file that is named after the platform
real_set, real_fstat = resource.setrlimit, os.fstat

def setrlimit(which, limits):  # some versions refuse more, whatever the hard limit is
    if limits[0] > 10_240:
        raise ValueError("current limit exceeds maximum limit")
    real_set(which, limits)

def fstat(fd):  # sockets have the inode 0
    found = real_fstat(fd)
    return os.stat_result((found[0], 0, *found[2:])) if stat.S_ISSOCK(found.st_mode) else found

def connect_ex(self, address):  # a Unix socket with a full backlog refuses
    code = socket.SocketType.connect_ex(self, address)
    return errno.ECONNREFUSED if code == errno.EAGAIN else code

if sys.platform == "linux":
    sys.platform, resource.setrlimit, os.fstat = "darwin", setrlimit, fstat
    socket.socket.connect_ex = connect_ex

from crdtpubsub import ConfigError, Node, SyncNode
from tests.support.internals import core_of

def in_child(act):
    if (pid := os.fork()) == 0:
        try:
            print(act(), flush=True)
        finally:
            os._exit(0)
    os.waitpid(pid, 0)

def is_open(fd):
    return os.path.exists(f"/dev/fd/{fd}")
"""


def on_macos(program):
    """Run `program`, and return the lines that it prints."""
    ran = subprocess.run(
        [sys.executable, "-c", IMITATION + dedent(program)],
        cwd=ROOT, capture_output=True, text=True, timeout=60, check=False,
    )  # fmt: skip
    assert ran.returncode == 0, ran.stderr
    return ran.stdout.splitlines()


def test_limit_of_open_files_is_raised_as_far_as_macos_allows():
    (printed,) = on_macos("""
        _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
        real_set(resource.RLIMIT_NOFILE, (256, hard))
        with SyncNode():
            print(resource.getrlimit(resource.RLIMIT_NOFILE)[0], hard)
    """)
    soft, hard = map(int, printed.split())
    assert soft >= (10_240 if hard < 0 else min(hard, 10_240))


@pytest.mark.slow
def test_forked_child_closes_the_connections_and_selectors_of_its_nodes_and_no_other():
    parent, *child = on_macos("""
        def tcp_sockets():
            found = []
            for fd in filter(is_open, range(3, 256)):
                if stat.S_ISSOCK(os.fstat(fd).st_mode):
                    with socket.socket(fileno=os.dup(fd)) as copy:
                        found += [fd] * (copy.family == socket.AF_INET)
            return found

        with SyncNode("tcp://127.0.0.1:*") as a, SyncNode(seeds=[a.endpoint]) as b:
            with a.subscribe("room") as messages:
                b.wait_for("room", timeout=30)
                print(len(tcp_sockets()), flush=True)
                mine = socket.create_connection(("127.0.0.1", int(a.endpoint.rpartition(":")[2])))
                while len(core_of(a).transport._acceptor._open) < 2:
                    os.sched_yield()
                b.publish("room", "the I/O thread has registered it", confirm=30)
                in_child(lambda: tcp_sockets() == [mine.fileno()])
                selector = core_of(a).transport.selector  # before its descriptor is reused
                in_child(lambda: selector.get_map() is None)
                assert b.publish("room", "the parent is not disturbed", confirm=30).complete
    """)
    assert int(parent) >= 6, "two listeners, and both ends of two links"
    assert child == ["True", "True"]


def test_socket_of_the_application_keeps_its_blocking_mode_when_it_is_inspected():
    """It may have the descriptor of a connection that ZeroMQ has closed."""
    assert on_macos("""
        from crdtpubsub._transport import fork

        listener = socket.create_server(("127.0.0.1", 0))
        mine = socket.create_connection(listener.getsockname())
        socket.setdefaulttimeout(5)
        fork.connected(mine.fileno(), lambda _: False)
        print(os.get_blocking(mine.fileno()))
        socket.setdefaulttimeout(None)
        fork.connected(mine.fileno(), lambda _: mine.setblocking(False))  # as another thread may
        print(os.get_blocking(mine.fileno()))
    """) == ["True", "False"]


@pytest.mark.slow
def test_paths_and_abstract_names_that_macos_lacks_are_explained():
    long, abstract, directory = on_macos("""
        Node("ipc:///" + "x" * 102)
        os.environ["CRDTPUBSUB_RUNTIME_DIR"] = "/" + "x" * 58  # for a path of 104 bytes
        for bind in ("ipc:///" + "x" * 103, "ipc://@name", None):
            try:
                SyncNode(bind).start()
            except ConfigError as error:
                print(error)
    """)
    assert long.endswith("the path must be 1 to 103 bytes")
    assert "only Linux has abstract names" in abstract
    assert "longer than the 103 bytes" in directory


def test_node_with_a_full_backlog_is_dead_only_once_its_lock_is_free():
    """The backlog of a paused node fills up with the connections of those that dial it."""
    assert on_macos("""
        import selectors
        from crdtpubsub._transport.host_checks import HostChecks
        from crdtpubsub._transport.ipc import PathLock
        from crdtpubsub._transport.refusal import RefusalChecks, address_of

        path = os.environ["XDG_RUNTIME_DIR"] + "/paused.sock"
        endpoint, waiting = f"ipc://{path}", []
        lock, listener = PathLock(endpoint, path), socket.socket(socket.AF_UNIX)
        listener.bind(path)
        listener.listen(1)
        while not waiting or not waiting[-1].connect_ex(path):
            waiting.append(socket.socket(socket.AF_UNIX))
            waiting[-1].setblocking(False)

        def judge():
            selector, events = selectors.DefaultSelector(), []
            RefusalChecks(selector, {"refused": 0}).start(endpoint, address_of(endpoint), events)
            hosts = HostChecks(selector)
            hosts.update({endpoint: endpoint})
            print([type(event).__name__ for event in events], hosts.listening() == [endpoint])

        judge()
        listener.close()
        lock.close()  # as the kernel does for a killed process
        judge()
    """) == ["[] True", "['DialRefused'] False"]


@pytest.mark.parametrize(("status", "limit"), [(0, 2048), (-1, 10_240)])
def test_limit_of_the_kernel_applies_although_a_higher_one_is_reported(status, limit):
    assert on_macos(f"""
        import ctypes
        from crdtpubsub._transport.options import free_files

        def sysctlbyname(_library, name, value, *_):
            assert name == b"kern.maxfilesperproc"
            value[0] = 2048
            return {status}

        ctypes.CDLL.sysctlbyname = sysctlbyname
        resource.getrlimit = lambda _: (65_536, resource.RLIM_INFINITY)
        with SyncNode() as node:
            print(*free_files(1), core_of(node).transport.links_max)
    """) == [f"{limit // 2 - 1} {(limit - 128) // 9}"]


def test_clock_is_the_one_that_never_steps_back():
    assert on_macos("""
        import time
        from crdtpubsub._util import system

        print(system.monotonic.args == (time.CLOCK_MONOTONIC_RAW,))
    """) == ["True"]
