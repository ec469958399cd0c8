"""A hundred browsers beside one abusive connection of each kind, on a server with capped memory.

`benchmarks.abusive_browsers` compares their delays, too.
"""

from multiprocessing import forkserver

import pytest

from benchmarks.abusive_browsers import SERVERS, measure
from benchmarks.harness.abusers import FLOODS

pytestmark = [pytest.mark.net, pytest.mark.nightly]


@pytest.fixture(autouse=True)
def _no_process_stays():
    yield
    forkserver._forkserver._stop()  # noqa: SLF001


@pytest.mark.parametrize("server", SERVERS)
def test_abusers_do_not_harm_a_hundred_browsers(server):
    pytest.importorskip(server, reason=f"{server} is not installed: pip install -e '.[dev]'")
    result = measure(server, browsers=100, alone_s=0.1, abused_s=10)
    assert result["samples"] == 100 * 200
    assert (result["lost"], result["errors"], result["disconnected"]) == (0, 0, 0)
    assert result["growth_mb"] < 64
    told = result["abusers"]
    for flood in FLOODS:
        assert "closed" in told[flood.__name__], flood
    for too_fast in ("growing_numbers", "fast_mouse"):  # a starved server reaches its backlog first
        assert told[too_fast].keys() & {"too many events", "topic busy"}, too_fast
    assert told["fast_mouse_latest"].keys() == {"superseded"}
    assert "topic busy" in told["slow_handler"]
    assert told["white_space"] == {}
