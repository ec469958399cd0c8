"""Socket.IO, Django's layers and `Channels`, with browsers that only count what they get."""

import asyncio
import gc
import json
from importlib import import_module
from typing import Any, Final
from uuid import uuid4

from benchmarks.wide_cases.clients import connect
from benchmarks.wide_cases.payloads import NESTED, SMALL
from benchmarks.wide_cases.worker import Operation, Worker
from benchmarks.workload.buses import WAIT_S, spawn

VISIT_S: Final = 0.002


async def socket_io(worker: Worker, *, visit: bool = False) -> Operation:
    """An emit to 50 sessions of another server; or connect, enter a room, emit, and disconnect."""
    socketio = import_module("socketio")
    if worker.is_ours:
        manager = import_module("crdtpubsub.socketio").AsyncManager()
    else:
        manager = socketio.AsyncRedisManager(worker.url)
    server = socketio.AsyncServer(client_manager=manager)
    gc.freeze()  # as for the other imports

    async def send_packet(eio_sid: str, packet: object) -> None:
        worker.count(packet)

    async def enter(name: str, room: str) -> Any:
        sid = await manager.pre_connect(name, "/")
        await manager.connect(sid, "/")
        await server.enter_room(sid, room)
        return sid

    async def call(n: int) -> None:
        sid = await enter(f"visitor{n}", f"user{n}")
        await server.emit("hello", SMALL, room=f"user{n}")
        await manager.disconnect(sid, "/", ignore_queue=True)

    server._send_eio_packet = send_packet  # noqa: SLF001  (the sessions have no sockets)
    server.manager_initialized = True
    manager.initialize()
    for i in range(50):
        await enter(f"client{i}", f"room{worker.rank}")
    return call if visit else lambda n: server.emit("said", NESTED, room="room1")


async def django(worker: Worker, layer_class: str, *, visit: bool = False) -> Operation:
    """1 kB to 10 consumers in one of 20 groups; or the calls for one WebSocket.

    The rival is always `channels_redis.pubsub`.
    """
    if worker.is_ours:
        layer = getattr(import_module("crdtpubsub.django"), layer_class)(secret_key="wide")
    else:
        hosts = [{"address": worker.url, "socket_timeout": None}]
        layer = import_module("channels_redis.pubsub").RedisPubSubChannelLayer(hosts=hosts)
    gc.freeze()  # as for the other imports

    async def consume(channel: str) -> None:
        while True:
            worker.count(await layer.receive(channel))

    async def call(n: int) -> None:
        channel = await layer.new_channel()
        reader = asyncio.create_task(consume(channel))
        await layer.group_add("lobby", channel)
        await layer.group_add(f"user.{n}", channel)
        await asyncio.sleep(VISIT_S)
        await layer.group_discard(f"user.{n}", channel)
        await layer.group_discard("lobby", channel)
        reader.cancel()
        worker.count(n)

    for group in [f"g{i % 20}" for i in range(200)] if worker.rank == 1 else ["idle"]:
        channel = await layer.new_channel()
        await layer.group_add(group, channel)
        spawn(consume(channel))
    return call if visit else lambda n: layer.group_send(f"g{n % 20}", NESTED)


async def browsers(worker: Worker) -> Operation:
    """To many ASGI sockets. The rival encodes the JSON once, and loops."""
    bus, data = await connect(worker, "nested")
    sockets = worker.case.copies

    async def send(event: Any) -> None:
        if "order.updated" in event.get("text", ""):
            worker.count(event)

    async def fan_out(data: object) -> None:
        text = json.dumps([None, None, "room", "message", data])
        for _ in range(sockets):
            await send({"type": "websocket.send", "text": text})

    if not worker.is_ours:
        if worker.rank:
            await bus.listen(fan_out, "room")
        return lambda n: bus.publish("room", data)

    asgi = import_module("crdtpubsub.asgi")

    async def authorize(join: object) -> Any:
        return asgi.Presence(uuid4().hex, visible=False)

    channels = asgi.Channels(authorize, node=worker.node)
    scope = {"type": "websocket", "path": "/websocket", "headers": [], "query_string": b"vsn=2.0.0"}
    for _ in range(sockets if worker.rank else 0):
        inbox = asyncio.Queue[Any]()
        inbox.put_nowait({"type": "websocket.connect"})
        inbox.put_nowait({"type": "websocket.receive", "text": '["1","1","room","phx_join",{}]'})
        spawn(channels({**scope}, inbox.get, send))
    await worker.node.wait_for("web:room", sockets, timeout=WAIT_S)
    return lambda n: channels.publish("room", data)
