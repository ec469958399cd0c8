"""The containers of a Compose project, under Docker or Podman."""

from concurrent.futures import ThreadPoolExecutor

from tests.project.containers.fleet import WAIT_S, json_lines, wait_for_agreement


class Containers:
    def __init__(self, sandbox, engine):
        self._sandbox = sandbox
        self._engine = engine

    def __call__(self, *arguments, stdin=""):
        return self._sandbox(self._engine, *arguments, stdin=stdin)

    def names(self):
        names = self("ps", "--all", "--format={{.Names}}").split()
        return sorted(name for name in names if not name.endswith("-infra"))

    def remove_all(self):
        if names := self("ps", "--all", "--quiet").split():
            self("rm", "--force", *names)
        self("volume", "prune", "--force")
        self("network", "prune", "--force")

    def log(self, name):
        ran = self._sandbox.run(self._engine, "logs", name)
        return ran.stdout + ran.stderr

    def crdtpubsub(self, name, *arguments, stdin=""):
        command = ["crdtpubsub", *arguments, "--json", f"--timeout={WAIT_S}"]
        return json_lines(self("exec", "-i", name, *command, stdin=stdin))

    def check_messages(self, sender, receiver):
        sent = [f"{sender} {number}" for number in range(200)]
        with ThreadPoolExecutor() as pool:
            reading = pool.submit(self.crdtpubsub, receiver, "sub", "news", f"--count={len(sent)}")
            self.crdtpubsub(sender, "pub", "news", "--lines", stdin="\n".join(sent))
            assert [message["data"] for message in reading.result()] == sent

    def check_kill_restart_and_stop(self, size):
        names = self.names()
        assert len(names) == size
        *others, victim = names
        wait_for_agreement(self.log, names)
        self.check_messages(victim, others[0])

        self("kill", victim)
        wait_for_agreement(self.log, others)
        self("start", victim)
        wait_for_agreement(self.log, names)
        self.check_messages(others[-1], victim)
        (receipt,) = self.crdtpubsub(victim, "pub", "fleet", "to each app.py")
        assert receipt["members"] == size

        self("stop", "--time=30", victim)
        assert self("inspect", "--format={{.State.ExitCode}}", victim) == "0"
        wait_for_agreement(self.log, others)
