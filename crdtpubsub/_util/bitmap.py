"""A set of numbers that are close to each other, with one bit for each."""


class Bitmap:
    """Bit `i` stands for the number `first + i`. Numbers below `first` cannot be added."""

    __slots__ = ("_bits", "first")

    def __init__(self, first: int = 0, data: bytes = b"") -> None:
        self.first = first
        self._bits = int.from_bytes(data, "little")

    def __bool__(self) -> bool:
        return bool(self._bits)

    def __len__(self) -> int:
        return self._bits.bit_count()

    def to_bytes(self) -> bytes:
        return self._bits.to_bytes((self._bits.bit_length() + 7) // 8, "little")

    def add(self, start: int, count: int) -> None:
        self._bits |= _ones(count) << (start - self.first)

    def discard_below(self, number: int) -> None:
        """Also advance `first` to the lowest number that remains."""
        self._start_at(max(number, self.first))
        zeros = max((self._bits & -self._bits).bit_length() - 1, 0)  # below the lowest set bit
        self._start_at(self.first + zeros)

    def _start_at(self, first: int) -> None:
        self._bits >>= first - self.first
        self.first = first

    def offsets(self, start: int, count: int) -> list[int]:
        """Return the numbers from `start` to below `start + count`, each minus `start`."""
        skipped = max(self.first - start, 0)
        if skipped >= count:
            return []
        bits = (self._bits >> max(start - self.first, 0)) & _ones(count - skipped)
        lowest_first = reversed(f"{bits:b}")
        return [offset for offset, bit in enumerate(lowest_first, skipped) if bit == "1"]


def _ones(count: int) -> int:
    return (1 << count) - 1
