"""Creates a file of Windows that every user may read."""

from pathlib import Path

import win32security

from crdtpubsub._util.system import win32


def make_open(path: Path, *, directory: bool = False) -> None:
    path.mkdir() if directory else path.touch()
    rights = win32._from_text(f"D:P(A;;FA;;;{win32.user_sid()})(A;;FR;;;WD)")
    win32security.SetFileSecurity(str(path), win32security.DACL_SECURITY_INFORMATION, rights)
