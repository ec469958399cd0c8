"""Celery tasks that send through the channel layer and through Socket.IO managers.

The broker is the directory `BROKER_DIR`.
"""

import os

import socketio
from asgiref.sync import async_to_sync
from celery import Celery
from celery.signals import worker_init
from channels.layers import get_channel_layer

from crdtpubsub.socketio import Manager

app = Celery(broker="filesystem://")
app.conf.worker_enable_remote_control = False
app.conf.broker_transport_options = {
    "data_folder_in": os.environ["BROKER_DIR"],
    "data_folder_out": os.environ["BROKER_DIR"],
    "control_folder": os.environ["BROKER_DIR"],
    "polling_interval": 0.02,
}
layer = get_channel_layer()
EMITTERS = {
    "write_only": Manager(write_only=True),
    "server": socketio.Server(async_mode="threading", client_manager=Manager()),
}


@worker_init.connect
def start_node(**_: object) -> None:
    """Run a node in the parent, before the pool forks."""
    async_to_sync(layer.group_channels)("room")


@app.task
def send(number: int) -> None:
    text = [number, os.getpid()]
    async_to_sync(layer.group_send)("room", {"type": "said", "text": text})
    for name, emitter in EMITTERS.items():
        emitter.emit("said", [name, number])
