"""The notifications in SQLite. Each user's are numbered 1, 2, 3, in the order of their commits."""

import os
import sqlite3
from contextlib import closing
from pathlib import Path

DEFAULT_PATH = Path(__file__).with_name("notifications.db")
TEXT_CHARS_MAX = 1000  # so that a full batch fits into a browser's send buffer
SCHEMA = """
CREATE TABLE IF NOT EXISTS inboxes (name TEXT PRIMARY KEY, seq BIGINT);
CREATE TABLE IF NOT EXISTS notifications (
    name TEXT, seq BIGINT, text TEXT, PRIMARY KEY (name, seq)
);
"""
# The row stays locked until the commit, so a user's number 8 cannot commit before number 7.
# A transaction for several users must take them in sorted order, or it can deadlock on PostgreSQL.
NEXT_SEQ = """
INSERT INTO inboxes (name, seq) VALUES (:name, 1)
ON CONFLICT (name) DO UPDATE SET seq = inboxes.seq + 1
RETURNING seq
"""


def connect() -> sqlite3.Connection:
    db = sqlite3.connect(os.environ.get("DATABASE", DEFAULT_PATH), timeout=30)
    db.executescript(SCHEMA)
    return db


def add(name: str, text: str) -> int:
    """Commit a notification for a user, and return its sequence number."""
    if len(text) > TEXT_CHARS_MAX:
        raise ValueError(f"text must have at most {TEXT_CHARS_MAX} characters, got {len(text)}")
    with closing(connect()) as db, db:
        seq: int = db.execute(NEXT_SEQ, {"name": name}).fetchone()[0]
        db.execute("INSERT INTO notifications VALUES (?, ?, ?)", (name, seq, text))
    return seq


def read(name: str, after: int, limit: int) -> list[dict[str, object]]:
    """Return a user's oldest notifications with a sequence number above `after`."""
    query = "SELECT seq, text FROM notifications WHERE name = ? AND seq > ? ORDER BY seq LIMIT ?"
    with closing(connect()) as db:
        return [{"seq": seq, "text": text} for seq, text in db.execute(query, (name, after, limit))]
