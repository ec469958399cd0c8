"""A wrong or jumping wall clock has no effect. libfaketime changes it for one process."""

import asyncio
import subprocess
import sys
from pathlib import Path

import pytest

from tests.chaos.helpers import assert_all_list, assert_nobody_was_hidden, record_hidden_peers
from tests.chaos.mesh import Mesh
from tests.support import tools
from tests.support.coroutines import async_test
from tests.support.processes.cluster import until

WHY_NOT = tools.missing("faketime")
PROBES_S = 2
"""Each node probes a peer several times in this period."""

pytestmark = [pytest.mark.net, pytest.mark.skipif(bool(WHY_NOT), reason=f"{WHY_NOT}")]


def with_clock_of(offset_file: Path) -> tuple[str, ...]:
    library = next(Path("/usr/lib").glob("**/faketime/libfaketimeMT.so.1"))
    return (
        "env",
        f"LD_PRELOAD={library}",
        f"FAKETIME_TIMESTAMP_FILE={offset_file}",
        "FAKETIME_NO_CACHE=1",
        "FAKETIME_DONT_FAKE_MONOTONIC=1",
        "DONT_FAKE_MONOTONIC=1",
    )


@pytest.mark.nightly
@async_test
async def test_wall_clock_jump_has_no_effect(tmp_path: Path) -> None:
    """The wall clock of one process jumps an hour forward and two back."""
    offset_file = tmp_path / "offset"
    offset_file.write_text("+0")
    async with Mesh("abc") as arena:
        jumping = arena.processes["c"] = arena.make("c")
        jumping.wrapper = with_clock_of(offset_file)
        processes = await arena.start_all("a", "b", "c")
        await record_hidden_peers(processes)
        before_s = await jumping.ask("wall_clock")
        clients = set()
        for offset_s in (3600, -3600):
            offset_file.write_text(f"{offset_s:+d}")

            async def has_jumped(offset_s: int = offset_s) -> bool:
                return abs(await jumping.ask("wall_clock") - before_s - offset_s) < 600

            await until(has_jumped)
            clients.add(client := f"c{offset_s}")
            await jumping.join("room", client)
            await assert_all_list(processes, clients)
            await asyncio.sleep(PROBES_S)
        await assert_nobody_was_hidden(processes)


@pytest.mark.slow
def test_a_long_loop_of_publications_runs_under_faketime() -> None:
    """Such a loop pauses now and then, and libfaketime makes `time.sleep` raise EINVAL."""
    program = (
        "from crdtpubsub import SyncNode\n"
        "with SyncNode() as node, node.subscribe('room'):\n"
        "    print(sum(node.publish('room', n).members for n in range(2000)))"
    )
    command = ["faketime", "-m", "--exclude-monotonic", "-f", "+1h", sys.executable, "-c", program]
    assert subprocess.check_output(command, text=True, timeout=60) == "2000\n"
