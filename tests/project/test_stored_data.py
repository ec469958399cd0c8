"""The data that release 0.9.0 stored opens whole: pickles, maps, digests and state directories.

New pickles name no private module, so that later releases can load them too.
"""

import copy
import io
import json
import os
import pickle
import shutil
import subprocess
import sys
from base64 import b64decode
from dataclasses import fields

import pytest

from crdtpubsub import ChannelMap, ConfigError, SyncNode
from tests.project.stored_0_9.write import CLASSES, HEADERS, HERE, LASTING, LOOPBACK, describe
from tests.support.releases import ROOT, extract

PICKLES = json.loads((HERE / "pickles.json").read_text())


def load(text):
    return pickle.loads(b64decode(text))


def stored_value(name):
    return load(PICKLES["values"][name][0])


def without_new_attributes(found, expected):
    if isinstance(found, dict) and isinstance(expected, dict):
        shared = [name for name in found if name in expected]
        return {name: without_new_attributes(found[name], expected[name]) for name in shared}
    if isinstance(found, list) and isinstance(expected, list) and len(found) == len(expected):
        return [*map(without_new_attributes, found, expected, strict=True)]
    return found


@pytest.mark.parametrize("name", PICKLES["values"])
def test_pickled_value_has_the_same_attributes(name):
    text, expected = PICKLES["values"][name]
    assert without_new_attributes(describe(load(text)), expected) == expected


@pytest.mark.parametrize("name", PICKLES["fields"])
def test_each_pickled_field_is_loaded_under_its_own_name(name):
    """In these pickles, each field holds its name."""
    text, names = PICKLES["fields"][name]
    value = load(text)
    assert type(value) is CLASSES[name]
    assert [getattr(value, each) for each in names] == names
    assert [each.name for each in fields(value) if not hasattr(value, each.name)] == []


@pytest.mark.parametrize("name", PICKLES["classes"])
def test_pickled_class_is_the_public_one(name):
    assert load(PICKLES["classes"][name]) is CLASSES[name]


@pytest.mark.parametrize("name", ["request", "members"])
def test_pickle_loads_in_a_process_that_has_not_imported_the_package(name):
    program = "import pickle, sys; print(pickle.load(sys.stdin.buffer))"
    for data in b64decode(PICKLES["values"][name][0]), pickle.dumps(stored_value(name)):
        command = [sys.executable, "-W", "error", "-c", program]
        output = subprocess.check_output(command, input=data, cwd=ROOT)
        assert output.decode().strip() == str(stored_value(name))


class PublicUnpickler(pickle.Unpickler):
    def find_class(self, module, name):
        assert "._" not in module
        assert sys.modules[module].__spec__ is not None, "only old pickles name this module"
        return super().find_class(module, name)


@pytest.mark.parametrize("protocol", [2, pickle.HIGHEST_PROTOCOL])
@pytest.mark.parametrize("name", PICKLES["values"])
def test_new_pickle_names_only_public_modules(name, protocol):
    value = stored_value(name)
    data = pickle.dumps(value, protocol, fix_imports=False)
    assert describe(PublicUnpickler(io.BytesIO(data)).load()) == describe(value)
    assert describe(copy.copy(value)) == describe(copy.deepcopy(value)) == describe(value)


@pytest.mark.parametrize("name", PICKLES["fields"])
def test_new_pickle_of_each_dataclass_names_only_public_modules(name):
    value = load(PICKLES["fields"][name][0])
    assert PublicUnpickler(io.BytesIO(pickle.dumps(value))).load() == value


PICKLE_AGAIN = """
import pickle, sys
pickle.dump([pickle.loads(data) for data in pickle.load(sys.stdin.buffer)], sys.stdout.buffer)
"""


def test_pickles_of_the_last_release_have_the_same_attributes(tmp_path):
    release = extract(tmp_path, "crdtpubsub")
    texts, expected = zip(*PICKLES["values"].values(), strict=True)
    pickled = subprocess.check_output(
        [sys.executable, "-c", PICKLE_AGAIN],
        input=pickle.dumps([*map(b64decode, texts)]),
        cwd=release,
        env=os.environ | {"PYTHONPATH": str(release)},
    )
    found = [*map(describe, pickle.loads(pickled))]
    assert without_new_attributes(found, [*expected]) == [*expected]


def test_pickled_members_keep_their_metadata_and_group():
    members = [(each.id, each.meta, each.group) for each in stored_value("members")]
    assert members == [("ann", [{"n": 1}], ""), ("bob", None, ""), ("worker", None, "workers")]


def test_pickled_request_can_be_read_but_not_answered():
    request = stored_value("request")
    assert (request.data, request.headers, request.wants_reply) == ({"n": 1}, HEADERS, False)
    with pytest.raises(ConfigError, match="another process"):
        request.reply("pong")


def test_map_loads_and_merges_a_delta():
    data = (HERE / "map.bin").read_bytes()
    rooms = ChannelMap.from_bytes(data)
    assert rooms.to_bytes() == data
    rooms.merge((HERE / "delta.bin").read_bytes())
    clients = {channel: rooms.clients(channel) for channel in rooms.channels()}
    assert clients == {"café": ("zoë",), "empty": (), "lobby": ("ann", "cy")}


def test_digest_is_answered_with_what_its_map_lacks():
    data, digest = (HERE / "map.bin").read_bytes(), (HERE / "digest.bin").read_bytes()
    rooms = ChannelMap.from_bytes(data)
    assert rooms.digest() == digest
    assert rooms.delta_for(digest) == ChannelMap().to_bytes()
    rooms.del_client("lobby", "ann")
    rooms.add_client("lobby", "dan")
    behind = ChannelMap.from_bytes(data)
    behind.merge(rooms.delta_for(digest))
    assert behind.to_bytes() == rooms.to_bytes()


@pytest.mark.net
def test_state_directory_opens_whole(tmp_path):
    directory = shutil.copytree(HERE / "state", tmp_path / "state")
    with SyncNode(LOOPBACK, state_dir=directory) as node:
        node.scope("games").met(0)
        assert node.channels() == tuple(LASTING[50:])
        assert node.scope("games").channels() == ("chess",)
