"""The score of a member for a key, written from docs/dev/protocol.md, without any speed-up."""

from hashlib import blake2b


def score(client: str, node: str, key: str | bytes | int) -> tuple[list[int], list[int], str, str]:
    """The member with the highest score owns the key."""
    digest = blake2b(key if isinstance(key, bytes) else str(key).encode()).digest()

    def digits(name: str) -> list[int]:
        hashed = blake2b(name.encode(), digest_size=16).digest()
        bits = [byte >> shift & 1 for byte in hashed for shift in range(7, -1, -1)]
        bits += [1 - bit for bit in bits]
        return [bits[a] ^ bits[b] for a, b in zip(digest[::2], digest[1::2], strict=True)]

    return digits(client), digits(node), client, node
