"""The change feed, and the feed of leaders."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING, Any, NamedTuple, NoReturn

from . import _native
from ._types import Seconds

if TYPE_CHECKING:
    from ._mappings import Keyspace


class Change(NamedTuple):
    """`kind` is put, delete, delete_range, create_keyspace, drop_keyspace, rename_keyspace, swap_keyspaces or ingest.

    For put and delete, the feed of a keyspace has the `key` and the `value` in its types, and that of a `Db` as bytes.
    For rename_keyspace and swap_keyspaces, `key` is the new or the other name in UTF-8.
    For delete_range, `key` is the inclusive start and `value` the exclusive end, if there is one. They need not be
    valid keys, so they are bytes, to be compared with `encode_key`.
    An ingest has the same bounds. Any key between them may have changed, so read them again.
    `expires_at` is in seconds since the Unix epoch.
    """

    kind: str
    keyspace: str
    key: Any
    value: Any
    expires_at: float | None


class _CommitFields(NamedTuple):
    position: int
    changes: list[Change]


class Commit(_CommitFields):
    """The `changes` of one atomic write. Pass its `position` to `changes` of the store to resume after it."""

    is_expiry = False
    """Whether the store has made this commit to delete expired keys."""

    _raw: _native.RawCommit | None = None

    def __getstate__(self) -> dict[str, object]:
        return {"is_expiry": self.is_expiry}

    def changes_in(self, keyspace: _native.Handle[Any, Any]) -> list[Change]:
        """Returns the changes to the keys of `keyspace`, in its types. One feed can thus follow several keyspaces."""
        if not isinstance(keyspace, _native.Handle):
            raise TypeError(f"expected a Keyspace, not {type(keyspace).__name__}")
        if self._raw is None:
            raise ValueError("only a commit that comes straight from a feed knows its keyspaces")
        return [Change(*fields) for fields in self._raw.changes_in(keyspace)]


def to_commit(found: _native._Commit) -> Commit:
    position, changes, is_expiry, raw = found
    commit = Commit(position, [Change(*fields) for fields in changes])
    commit.is_expiry = is_expiry
    commit._raw = raw
    return commit


class Feed(Iterator[Commit]):
    """The durable commits of a store, in order. Iterating waits for new ones.

    It raises `UnavailableError` if a replica has had no leader for its request timeout. Iterate again to keep waiting.
    """

    def __init__(self, feed: _native.Feed, keyspace_class: type[Keyspace]) -> None:
        self._feed = feed
        self._keyspace_class = keyspace_class

    def __reduce__(self) -> NoReturn:
        raise TypeError("cannot pickle a Feed: it exists only in this process; pass its keyspace and a position")

    def __next__(self) -> Commit:
        commit = self.poll(None)
        assert commit is not None
        return commit

    def poll(self, timeout: Seconds | None = 0) -> Commit | None:
        """Returns the next commit, or `None` if there is none within `timeout` seconds.

        That includes the time in which a node that has just joined fetches it. The next call continues the fetch.
        """
        found = self._feed.next(timeout)
        return None if found is None else to_commit(found)

    def position(self) -> int:
        """Returns the position after which the feed continues."""
        return self._feed.position()

    def keyspace(self, name: str) -> Keyspace | None:
        """Returns the keyspace that had `name` at the feed's position, as bytes. Read it after an ingest."""
        found = self._feed.keyspace(name)
        return None if found is None else self._keyspace_class(found)


class Leadership(NamedTuple):
    """The leader of a store, as far as this node knows. A local store leads itself, unless it is read-only.

    Two nodes can both believe for a while that they lead, so give other systems `term` as a fencing token.
    """

    is_leader: bool
    leader: int | None
    term: int


class LeadershipFeed(Iterator[Leadership]):
    """First the present `Leadership`, and then each change. A slow reader gets only the latest."""

    def __init__(self, feed: _native.LeadershipFeed) -> None:
        self._feed = feed

    def __next__(self) -> Leadership:
        leadership = self.poll(None)
        assert leadership is not None
        return leadership

    def poll(self, timeout: Seconds | None = 0) -> Leadership | None:
        """Returns the next change, or `None` if there is none within `timeout` seconds."""
        found = self._feed.next(timeout)
        return None if found is None else Leadership(*found)
