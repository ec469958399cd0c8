"""Checks the version of a framework: pip does that only if the extra was requested."""

import re
from importlib.metadata import PackageNotFoundError, version


def require_version(importer: str, package: str, oldest: str) -> None:
    """Raise `ImportError` if the installed `package` is older than `oldest`, such as `4.0`."""
    try:
        installed = version(package)
    except PackageNotFoundError:  # a frozen program, or a vendored copy
        return
    if _major_and_minor(installed) < _major_and_minor(oldest):
        raise ImportError(
            f"{importer} needs {package} {oldest} or later, got {installed}: "
            f"pip install '{package}>={oldest}'"
        )


def _major_and_minor(text: str) -> list[int]:
    return [int(number) for number in re.findall(r"\d+", text)[:2]]
