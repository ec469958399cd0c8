"""Data that tests of several parts send."""


def repeated(levels: int = 23) -> list[object]:
    """Return a few lists that exceed 16 MiB when they are encoded.

    The default is small enough that a test fails without exhausting the memory, if they are.
    """
    data: list[object] = ["text"]
    for _ in range(levels):
        data = [data, data]
    return data
