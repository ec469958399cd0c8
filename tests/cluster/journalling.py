"""A child that journals each job before it finishes it, so that the record survives SIGKILL."""

import asyncio
import os

from crdtpubsub import Client, Message
from tests.support.processes.child import Child, main
from tests.support.processes.cluster import Process


class JournallingChild(Child):
    """A child that writes a line for each job: its number, and 1 if it was redelivered."""

    async def journal(self, path: str) -> None:
        self.file = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND)

    async def read(self, client: Client) -> None:
        async for job in client:
            assert isinstance(job, Message)
            os.write(self.file, f"{job.data} {job.redelivered:d}\n".encode())


class Journalling(Process):
    module = "tests.cluster.journalling"


if __name__ == "__main__":
    asyncio.run(main(JournallingChild))
