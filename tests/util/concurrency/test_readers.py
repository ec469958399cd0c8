"""A `DescriptorReader` works on each kind of event loop, and in a nested one."""

import asyncio
import socket
import weakref
from contextlib import closing
from functools import partial

import pytest

from crdtpubsub._util.concurrency.readers import DescriptorReader
from crdtpubsub._util.concurrency.signals import LoopSignals
from tests.support.interrupts import without_collections


@pytest.fixture
def readable_fd():
    reading, writing = socket.socketpair()
    with reading, writing:
        writing.send(b"x")
        yield reading.fileno()


def add_reader(loop, fd, action):
    reader = DescriptorReader()
    reader.add(loop, fd, LoopSignals(loop).run_and_resume, action, reader)


def test_reader_is_called_within_its_own_call(readable_fd):
    returned = []
    depths = iter(range(3))

    def on_readable():
        depth = next(depths)
        if depth < 2:
            loop._run_once()  # as `nest_asyncio` does
        returned.append(depth)

    with closing(asyncio.SelectorEventLoop()) as loop:
        add_reader(loop, readable_fd, on_readable)
        loop._run_once()
    assert returned == [2, 1, 0]


@pytest.mark.nightly
@pytest.mark.outside
def test_reader_works_on_uvloop(readable_fd):
    uvloop = pytest.importorskip("uvloop", reason="uvloop is not installed")
    calls = []

    def on_readable(argument):
        calls.append(argument)
        loop.remove_reader(readable_fd)
        loop.stop()

    with closing(uvloop.new_event_loop()) as loop:
        add_reader(loop, readable_fd, partial(on_readable, "argument"))
        loop.run_forever()
    assert calls == ["argument"]


def test_closed_loop_frees_the_arguments_without_a_collection(readable_fd):
    with without_collections():
        argument = set()
        reference = weakref.ref(argument)
        with closing(asyncio.SelectorEventLoop()) as loop:
            add_reader(loop, readable_fd, partial(len, argument))
            del argument
        assert reference() is None
