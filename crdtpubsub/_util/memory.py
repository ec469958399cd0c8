"""Tuning of the allocator."""

from typing import Final

KEPT_BYTES: Final = 4 * 1024 * 1024


def keep_freed_memory() -> None:
    """Make glibc keep `KEPT_BYTES` of freed memory in each arena, instead of 128 KiB.

    A stream of long messages repeatedly allocates and frees a megabyte. If glibc returns that
    memory to the kernel each time, the kernel must zero the pages again. That was over half the
    cost of publishing 4 KiB.

    glibc adapts how much it keeps: twice the largest block that it has mapped and unmapped so far
    (mallopt(3), dynamic M_MMAP_THRESHOLD). So this function allocates and frees one block of half
    of `KEPT_BYTES`. That has no effect with other allocators, or with `MALLOC_TRIM_THRESHOLD_`.
    """
    bytes(KEPT_BYTES // 2)  # `bytearray` would write zeros, which takes milliseconds
