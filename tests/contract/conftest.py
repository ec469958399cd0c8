"""The fixture `setup`, and the choice of setups for each test: see `setups.py`."""

from collections.abc import Iterator
from zlib import crc32

import pytest

from tests.contract.setups import BROKERS, ON_REQUEST, SETUPS, Setup
from tests.support.brokers import Broker


@pytest.fixture
def setup(request: pytest.FixtureRequest) -> Iterator[Setup]:
    if request.param in BROKERS:
        with Broker(request.param) as server:
            yield Setup(request.param, server.url)
    else:
        yield Setup(request.param)


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    if "setup" not in metafunc.fixturenames:
        return
    test = metafunc.definition
    excluded = _named_by(test, "not_on")
    first, *others = [name for name in SETUPS if name not in excluded]
    daily = {first, *_named_by(test, "also_on")}
    if others:
        daily.add(others[crc32(test.name.encode()) % len(others)])
    cases = [
        pytest.param(name, marks=[] if name in daily else [pytest.mark.nightly])
        for name in (first, *others, *sorted(daily.intersection(ON_REQUEST)))
    ]
    metafunc.parametrize("setup", cases, indirect=True)


def _named_by(test: pytest.Item, mark: str) -> set[str]:
    names = {name for found in test.iter_markers(mark) for name in found.args}
    assert names <= {*SETUPS, *ON_REQUEST}, f"{test.name}: {mark} has an unknown setup in {names}"
    return names
