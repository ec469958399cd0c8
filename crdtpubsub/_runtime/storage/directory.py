"""Where a node saves its state: in the directory that it names, or else in a default one.

    <state_dir>/                                 named by the user
        lasting.sqlite3                          for all clusters
        state-<cluster>/                         all else of one cluster
    ~/.local/state/crdtpubsub/
        state-<cluster, secret, runtime dir>/    a default directory, with its own lasting.sqlite3
        state-<cluster>-<environment>/           the same, for a cluster without any of the three

The parts in angle brackets are hashes. A runtime directory counts by its path, since a reboot
empties /run. But one below the system's temporary directory is probably never used again. So it
takes the place of ~/.local/state, and the state ends with it.

The rule: only `create` creates anything. All methods may block on the disk.
"""

import os
import sys
from contextlib import suppress
from hashlib import blake2b
from pathlib import Path
from typing import Final, Literal

from crdtpubsub._transport import CurveSecurity
from crdtpubsub._transport.discovery.local import runtime_dir
from crdtpubsub._util import system
from crdtpubsub.names import UNNAMED_CLUSTER

type StateDirSetting = Path | Literal["default"] | None
"""None turns saving off."""

_ENVIRONMENT_FILE: Final = "environment"


class StateDirectory:
    def __init__(
        self, setting: StateDirSetting, cluster: str, security: CurveSecurity | None
    ) -> None:
        self.is_on: Final = setting is not None
        self.configured_path: Final = setting if isinstance(setting, Path) else None
        self._is_unnamed = cluster is UNNAMED_CLUSTER
        self._environment = ""  # is set only if each Python environment has its own directory
        if self.configured_path is not None:
            self._root = self.configured_path
            self._names = [f"state-{_hash(cluster)}"]
            return
        chosen = os.path.realpath(runtime_dir()) if runtime_dir() else ""
        if _is_temporary(chosen):
            self._root = Path(chosen, "crdtpubsub-state")
        else:
            self._root = Path(system.state_home(), "crdtpubsub").absolute()
        fingerprints = [""] if security is None else security.fingerprints()
        self._names = [f"state-{_hash(cluster, secret, chosen)}" for secret in fingerprints]
        if cluster == UNNAMED_CLUSTER and security is None and not chosen:
            self._environment = os.path.realpath(sys.prefix)

    @property
    def path(self) -> Path:
        """The directory into which this node saves: that of its first secret. It may not exist."""
        suffix = f"-{_hash(self._environment)}" if self._environment else ""
        return self._root / f"{self._names[0]}{suffix}"

    def create(self) -> Path:
        """Return `path`, which then exists and is private to this user. Raise `OSError` if not."""
        assert self.is_on
        self._root.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        if self.configured_path is None:
            system.make_private_directory(self._root)
        else:  # may be a volume that belongs to root
            self._root.mkdir(mode=0o700, exist_ok=True)
        self.path.mkdir(mode=0o700, exist_ok=True)
        file = self.path / _ENVIRONMENT_FILE
        if self._environment and not file.exists():
            file.write_bytes(os.fsencode(self._environment))
        return self.path

    def sources(self) -> list[Path]:
        """Return the existing directories whose content this node takes up, `path` first.

        The others are those of its other secrets, or, if the cluster is explicitly named `default`,
        those of all Python environments. Move what they hold to `path`: a rotation ends.
        """
        others = [self._root / name for name in self._names[1:]]
        if not self._is_unnamed:
            others += self._other_environments()
        return self._existing([self.path, *others])

    def of_other_environments(self) -> dict[Path, str]:
        """Return the directories that an unnamed node leaves alone, each with its environment."""
        found = {}
        if self._is_unnamed:
            for directory in self._existing(self._other_environments()):
                with suppress(OSError):
                    found[directory] = os.fsdecode((directory / _ENVIRONMENT_FILE).read_bytes())
        return found

    def _other_environments(self) -> list[Path]:
        if not self._environment:
            return []
        try:
            names = os.listdir(self._root)  # noqa: PTH208  (a glob is costly at each start)
        except OSError:
            return []
        prefix = f"{self._names[0]}-"
        return sorted({self._root / x for x in names if x.startswith(prefix)} - {self.path})

    def _existing(self, directories: list[Path]) -> list[Path]:
        existing = [*filter(os.path.isdir, directories)] if self.is_on else []
        if existing and self.configured_path is None:
            try:
                system.make_private_directory(self._root)  # it exists, so this only checks it
            except OSError:  # another user may have put the content there
                return []
        return existing


def _hash(*parts: str) -> str:
    return blake2b("\0".join(parts).encode(errors="surrogatepass"), digest_size=8).hexdigest()


def _is_temporary(directory: str) -> bool:
    """Unlike `tempfile.gettempdir`, this writes no file, and needs no slow import."""
    if not directory:
        return False
    roots = [system.SHORT_TMP, *map(os.environ.get, ("TMPDIR", "TEMP", "TMP"))]
    return any(Path(os.path.realpath(root)) in Path(directory).parents for root in roots if root)
