"""Reports that another library no longer has a private part that this package uses.

`docs/dev/testing.md` lists these parts.
"""

from functools import cache
from typing import Any, Final

from crdtpubsub._util.logger import log, log_fields

_MISSING: Final = sentinel("_MISSING")


def private_attribute(owner: object, name: str, *, of: str, otherwise: str) -> Any:
    """Return an attribute of `owner`. If it is missing, log a warning and return None.

    `of` names the owner in that warning, and `otherwise` says what no longer works.
    """
    value = getattr(owner, name, _MISSING)
    if value is _MISSING:
        warn_of_missing(f"{of}.{name}", otherwise)
        return None
    return value


@cache  # once for each process
def warn_of_missing(part: str, consequence: str) -> None:
    log.warning(
        "cannot find %s, so %s; upgrade crdtpubsub, or report this with your package versions",
        part,
        consequence,
        extra=log_fields("private_api_missing", None),
    )
