"""Dicts with a limit on their size."""


def put_bounded[K, V](table: dict[K, V], key: K, value: V, size_max: int) -> None:
    """Set `table[key]`. If the table then exceeds `size_max`, evict the entry added first."""
    table[key] = value
    if len(table) > size_max:
        del table[next(iter(table))]
