"""The service of docs/deployment.md answers every request that it had accepted before SIGTERM."""

import asyncio
import os
import subprocess
from hashlib import sha256
from pathlib import Path

import pytest

from crdtpubsub import Node, NoMembersError, SyncNode
from tests.project.pages import save_programs, several_hosts
from tests.support.coroutines import async_test
from tests.support.forking import python
from tests.support.nodes import until

WAIT_S = 60.0


@pytest.mark.slow
@pytest.mark.net
@async_test
async def test_service_finishes_open_requests_after_sigterm(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    save_programs("docs/deployment.md", tmp_path)
    several_hosts(monkeypatch)
    slow, quick = tmp_path / "slow", tmp_path / "quick"
    os.mkfifo(slow)  # the first job lasts until the test writes to it
    quick.write_bytes(b"quick")
    service = await asyncio.create_subprocess_exec(
        *python("-W", "error"),
        "service.py",
        cwd=tmp_path,
        stdout=subprocess.PIPE,
    )
    try:
        async with Node.from_env() as node:
            await node.wait_for("jobs", timeout=WAIT_S)
            for malformed in ("no such file", 7):
                assert "error" in (await node.request("jobs", malformed, timeout=WAIT_S)).data
            jobs = [slow, quick, quick, quick]
            answers = asyncio.gather(*[node.request("jobs", str(x), timeout=WAIT_S) for x in jobs])
            with await asyncio.to_thread(slow.open, "wb") as content:  # the job has begun
                (await node.publish("jobs", str(quick), confirm=WAIT_S)).check()
                service.terminate()
                await until(lambda: not node.count("jobs"), timeout=WAIT_S)
                with pytest.raises(NoMembersError):
                    await node.request("jobs", str(quick), timeout=WAIT_S)
                content.write(b"slow")
            right = [{"sha256": sha256(job.name.encode()).hexdigest()} for job in jobs]
            assert [answer.data for answer in await answers] == right
        printed, _ = await asyncio.wait_for(service.communicate(), WAIT_S)
        assert (service.returncode, len(printed.splitlines())) == (0, len(jobs) + 3)
    finally:
        if service.returncode is None:
            service.kill()
            await service.communicate()


@pytest.mark.slow
@pytest.mark.net
def test_blocking_service_publishes_every_result_after_sigterm(tmp_path, monkeypatch):
    save_programs("docs/deployment.md", tmp_path)
    several_hosts(monkeypatch)
    command = [*python("-W", "error"), "blocking_service.py"]
    with subprocess.Popen(command, cwd=tmp_path) as service, SyncNode.from_env() as node:
        try:
            with node.subscribe("results") as results:
                node.wait_for("jobs", timeout=WAIT_S)
                node.publish("jobs", "malformed")
                assert "error" in results.get(timeout=WAIT_S).data  # so the handler is installed
                for job in range(5000):
                    node.publish("jobs", job)
                node.flush(timeout=WAIT_S)
                service.terminate()
                assert service.wait(WAIT_S) == 0
            assert [result.data for result in results] == [job**2 for job in range(5000)]
        finally:
            service.kill()
