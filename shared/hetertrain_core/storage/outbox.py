"""What a node must still deliver: one content at a time, written before its first publish, gone
after its verdict.

A node encodes no new update while one is under way; its progress gathers in ``local - reference``
meanwhile. So the outbox holds one content however long the node is offline: newer work coalesces
before it is ever encoded.
"""

from contextlib import closing
from dataclasses import dataclass
from pathlib import Path

from hetertrain_core.storage.database import read_database, store_errors
from hetertrain_core.storage.store import LADDER, Store

_PENDING = "SELECT seq, content, cells FROM pending"
_NEXT_SEQ = "next_seq"
LOST_CONTENTS_MAX = 1024
"""More than a node can have offered in the seconds that a power cut takes from its disk."""


@dataclass(frozen=True, slots=True)
class Pending:
    """A content that has no verdict yet."""

    seq: int
    content: bytes


class Outbox:
    """The content under way of one node; the owner of its store owns it."""

    def __init__(self, store: Store, first_seq: int) -> None:
        """Take up what waits in a store; a new one counts from ``first_seq``, which no earlier life
        of the node may have come to.

        Raises:
            StoreError: the disk is broken.
        """
        self.store = store
        noted = store.noted(_NEXT_SEQ)
        if noted is None:
            store.note(_NEXT_SEQ, str(first_seq))
        self.next_seq = first_seq if noted is None else int(noted)
        """The number that the next content gets."""
        self.found_seq = self.next_seq
        """What that was when the store was opened."""
        self.num_bytes = 0
        """How many bytes wait for a verdict; 0: nothing does."""
        self.cells = frozenset[str]()
        """The cells in which the content under way was offered: the aggregator of each may have
        taken it."""
        for seq, content, cells in store.read(_PENDING):
            self.num_bytes, self.cells = len(content), frozenset(cells.split())
            self.next_seq = max(self.next_seq, seq + 1)  # The note may have been damaged.
        if store.lost_power:
            self.next_seq += LOST_CONTENTS_MAX
            store.note(_NEXT_SEQ, str(self.next_seq))
            store.commit(0.0)

    def pending(self) -> Pending | None:
        """Read the content under way, if any; at a start only."""
        if not self.num_bytes:
            return None
        return next((Pending(seq, content) for seq, content, _ in self.store.read(_PENDING)), None)

    def put(self, seq: int, content: bytes, cell: str = "") -> None:
        """Store a content, and note that its number is used; one before it has its verdict. What
        the store does ``soon`` may offer it. ``cell``: where that is.
        """
        self.next_seq, self.num_bytes, self.cells = seq + 1, len(content), frozenset(cell.split())
        self.store.write(lambda database: database.execute("DELETE FROM pending"))
        self.store.expect_rewrites(len(content))
        values = (seq, content, cell)
        self.store.write(
            lambda database: database.execute("INSERT INTO pending VALUES (?, ?, ?)", values),
            num_bytes=len(content),
        )
        self.store.note(_NEXT_SEQ, str(seq + 1))

    def not_stored(self, seq: int) -> None:
        """Learn that the disk did not take a content: its number is free again."""
        self.next_seq, self.num_bytes = seq, 0

    def offer_in(self, cell: str) -> bool:
        """Note a cell before the content under way is offered there; return whether that has to be
        durable first.
        """
        if not self.num_bytes or cell in self.cells:
            return False
        self.cells |= {cell}
        cells = " ".join(self.cells)
        self.store.write(
            lambda database: database.execute("UPDATE pending SET cells = ?", (cells,))
        )
        return True

    def settle(self) -> None:
        """Forget the content under way: it has its verdict. If a crash comes before that is
        durable, the content is sent once more, and is a duplicate.
        """
        self.num_bytes = 0
        self.store.write(lambda database: database.execute("DELETE FROM pending"), can_wait=True)


def read_pending(path: Path) -> Pending | None:
    """Return what is under way in a store that another process may own, and write nothing.

    Raises:
        StoreError: the file is missing, damaged or not readable, or a later release's.
    """
    with closing(read_database(path, LADDER)) as database, store_errors(f"read {path}"):
        row = database.execute(_PENDING).fetchone()
    return None if row is None else Pending(row[0], row[1])
