"""The proxies through which the nodes of the demo, and of many tests, dial each other."""

import asyncio
import socket

import pytest

from crdtpubsub.cli.demo.proxy import HOST, ProxyNetwork
from tests.support.coroutines import async_test
from tests.support.nodes import WAIT_S
from tests.support.systems import needs_unix


@needs_unix("way to stop accepting on an open listener")
@pytest.mark.parametrize("turns", range(5))
@async_test
async def test_connection_that_arrives_just_before_refuse_is_not_leaked(turns: int) -> None:
    proxy = await ProxyNetwork().add("node")
    with socket.create_connection((HOST, proxy.port), timeout=WAIT_S) as dialler:
        for _ in range(turns):  # asyncio sets up a connection in several turns
            await asyncio.sleep(0)
        await proxy.refuse()
        await proxy.close()
        with pytest.raises((ConnectionResetError, EOFError)):
            await asyncio.to_thread(_read, dialler)


def _read(dialler: socket.socket) -> None:
    if not dialler.recv(1):
        raise EOFError
