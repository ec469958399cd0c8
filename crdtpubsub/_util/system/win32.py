"""Private files on Windows: access control lists, through pywin32.

Access rights are written and read as text, in the Security Descriptor Definition Language (SDDL).
A file is private if only this user, the system and the administrators own it or have access.

    O:<owner>D:P(<type>;<flags>;<rights>;;;<user>)(...)

After the owner comes the access control list, with each entry in brackets. The type A allows, and D
denies. A user is a security identifier (SID), or an alias of two letters.
"""

import sys

assert sys.platform == "win32"

import msvcrt
import os
import re
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from functools import cache
from typing import Any, Final

import pywintypes
import win32api
import win32con
import win32file
import win32security

_OWNER: Final = win32security.OWNER_SECURITY_INFORMATION
_OWNER_AND_ACL: Final = _OWNER | win32security.DACL_SECURITY_INFORMATION

_TRUSTED: Final = frozenset({"SY", "BA", "OW", "CO"})
"""The system, the administrators, and two names for the owner."""
_EVERYONE: Final = "WD"


def make_private_directory(path: str) -> None:
    """Create a directory if needed. Raise `OSError` unless it is private."""
    with suppress(FileExistsError), _raising_os_errors():
        win32file.CreateDirectory(path, _private_attributes())
    # Opening checks that the directory is private: it may have existed before.
    as_directory = win32file.FILE_FLAG_BACKUP_SEMANTICS
    _open(path, win32con.READ_CONTROL, win32file.OPEN_EXISTING, as_directory).Close()


def open_private(path: str) -> int:
    access = win32file.GENERIC_READ | win32file.GENERIC_WRITE
    handle = _open(path, access, win32file.OPEN_ALWAYS, flags=0)
    return msvcrt.open_osfhandle(handle.Detach(), os.O_NOINHERIT)


def _open(path: str, access: int, disposition: int, flags: int) -> Any:
    """Open a private file. The check is on the handle, so nobody can swap the file after it."""
    sharing = win32file.FILE_SHARE_READ | win32file.FILE_SHARE_WRITE
    flags |= win32file.FILE_FLAG_OPEN_REPARSE_POINT  # do not follow a link
    with _raising_os_errors():
        attributes = _private_attributes()
        handle = win32file.CreateFile(path, access, sharing, attributes, disposition, flags, None)
        try:
            descriptor = win32security.GetKernelObjectSecurity(handle, _OWNER_AND_ACL)
            check_private(_as_text(descriptor, _OWNER_AND_ACL))
        except BaseException:
            handle.Close()
            raise
    return handle


def check_private(rights: str) -> None:
    """Raise `OSError` if the SDDL text `rights` names another user as owner, or admits one."""
    trusted = {*_TRUSTED, user_sid()}
    owner, _, acl = rights.removeprefix("O:").partition("D:")
    if owner not in trusted:
        raise OSError(f"it belongs to another user ({owner or 'unknown'})")
    entries = [entry.split(";") for entry in re.findall(r"\(([^()]*)", acl)]
    admitted = set()
    for entry_type, *fields in entries:
        if entry_type != "D":
            user = fields[4] if len(fields) > 4 else ""  # after the flags, rights and two GUIDs
            admitted.add(user)
    if not entries:  # as on FAT, which has no access control
        admitted = {_EVERYONE}
    if others := sorted(admitted - trusted):
        raise OSError(f"other users have access ({', '.join(others)})")


@cache
def user_sid() -> str:
    """Return this user as SDDL names it: a SID, or an alias such as LA for the administrator."""
    with _raising_os_errors():
        process = win32api.GetCurrentProcess()
        with closing(win32security.OpenProcessToken(process, win32security.TOKEN_QUERY)) as token:
            sid, _attributes = win32security.GetTokenInformation(token, win32security.TokenUser)
        # `check_private` compares with SDDL text, which names a user by an alias if there is one.
        # Converting the SID to a security descriptor and back gives that same spelling.
        descriptor = _from_text(f"O:{win32security.ConvertSidToStringSid(sid)}")
        return _as_text(descriptor, _OWNER).removeprefix("O:")


def _private_attributes() -> Any:
    """Return the argument with which a new file belongs to this user, and admits no other."""
    user = user_sid()
    attributes = win32security.SECURITY_ATTRIBUTES()
    attributes.bInheritHandle = False
    # P: inherit no entries. OICI: pass these on to files and directories. FA: full access.
    attributes.SECURITY_DESCRIPTOR = _from_text(f"O:{user}D:P(A;OICI;FA;;;{user})(A;OICI;FA;;;SY)")
    return attributes


def _from_text(rights: str) -> Any:
    convert = win32security.ConvertStringSecurityDescriptorToSecurityDescriptor
    return convert(rights, win32security.SDDL_REVISION_1)


def _as_text(descriptor: Any, parts: int) -> str:
    convert = win32security.ConvertSecurityDescriptorToStringSecurityDescriptor
    return str(convert(descriptor, win32security.SDDL_REVISION_1, parts))


@contextmanager
def _raising_os_errors() -> Iterator[None]:
    """Convert the error of pywin32, which is no `OSError`. Its code selects the subclass."""
    try:
        yield
    except pywintypes.error as error:
        raise OSError(None, error.strerror, None, error.winerror) from None
