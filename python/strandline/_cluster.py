"""The options of a node, and the calls that only a replicated store has."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any, Literal, NamedTuple

from . import _native
from ._feeds import LeadershipFeed
from ._types import Path, Seconds


class Node:
    """One node of a replicated store. `address` is its `HOST:PORT`, and `join` is a list of the nodes, or a string of
    them with commas.

    The first `open` waits until the node has joined their cluster, or until all of them run and have founded one, for
    at most `join_timeout`. With `init=True` the node founds a cluster alone, unless a listed node belongs to one.
    A `witness` votes without holding data. `listen` replaces `address` as the place to listen, as in a container.

    Nodes that other machines can reach need the same `secret_file` or `secret`, or else `tls`: the files of the node's
    certificate, its key and the authority. A node talks only to peers with the same `cluster_name`.
    To turn TLS on in a running cluster, restart all nodes with `tls_stage` "accept", then "dial", then "complete".

    Timeouts are in seconds. `lease_reads` lets the leader read without a round trip, if the rates of the clocks differ
    by at most that many parts per thousand. `retention_bytes` of log are kept for a node that is behind, after which it
    gets a snapshot, at `snapshot_bytes_per_second`. `route`, `commit` and `min_in_sync` are the mode of a new cluster;
    see `Db.set_mode`.
    """

    def __init__(
        self,
        address: str,
        join: str | Iterable[str],
        *,
        cluster_name: str = "",
        secret_file: Path | None = None,
        secret: bytes | None = None,
        tls: tuple[Path, Path, Path] | None = None,
        tls_stage: str = "complete",
        init: bool = False,
        witness: bool = False,
        listen: str | None = None,
        request_timeout: Seconds = 10.0,
        join_timeout: Seconds | None = None,
        election_timeout: Seconds | None = None,
        lease_reads: int | None = None,
        retention_bytes: int | None = None,
        snapshot_bytes_per_second: int | None = None,
        route: Literal["star", "chain"] | None = None,
        commit: Literal["majority", "all"] | None = None,
        min_in_sync: int | None = None,
    ) -> None:
        join = join if isinstance(join, str) else ",".join(join)
        tls = None if tls is None else (*tls,)
        self._node = _native.Node(address, join, dict(locals()))


@dataclass(frozen=True)
class Status:
    """A replicated store as one node sees it. Nodes appear by their ids, which the cluster assigns."""

    id: int
    """The number of the store within its cluster."""
    node: int
    """This node."""
    leader: int | None
    preferred_leader: int | None
    term: int
    voters: list[int]
    """The nodes that vote, including witnesses."""
    learners: list[int]
    """The nodes that are still catching up."""
    down: list[int]
    """The voters and learners that this node does not hear."""
    addresses: dict[int, str]
    applied: int
    """The position of the last commit that this node has applied."""
    is_receiving_snapshot: bool
    snapshot_failure: str | None
    """Why this node cannot copy the leader's data, and what to do."""
    lag_bytes: dict[int, int]
    """On the leader, the bytes of log that each other member lacks."""
    cluster_version: int | None
    failure: str | None
    """The error that has stopped this replica."""
    impaired: dict[int, str]
    """The nodes that cannot run the commands of a Rust program's state machine, and why."""
    diverged: dict[int, str]
    """The nodes that have stopped because they have another history."""
    wrong_clocks: dict[int, int]
    """The nodes whose clocks are off by more than a second, and the milliseconds by which they are ahead."""
    certificate_expiry: float | None
    """With TLS, when the first of this node's certificates expires, in seconds since the Unix epoch."""


class Recovery(NamedTuple):
    """Whether a cluster needs a recovery, the nodes that do not answer, and the stores that have no copy left."""

    is_needed: bool
    silent_nodes: list[int]
    stores_without_copy: list[int]


class ClusterCalls(_native.Handle[Any, Any]):
    """The part of `Db` that operates a cluster. Except for `leadership`, a local store raises `ValueError`."""

    __slots__ = ()

    def _group(self) -> _native.Group:
        return _native.Group(self._store())

    def status(self) -> Status:
        """Returns the leader, the members and this node's progress. It does not wait for other nodes."""
        return Status(**self._group().status())

    def leader(self) -> int | None:
        """Returns the id of a replicated store's leader, if one is known."""
        return self.status().leader

    def leadership(self) -> LeadershipFeed:
        """Follows the store's leaders, to run a task on only one node."""
        return LeadershipFeed(_native.LeadershipFeed(self._store()))

    def preferred_leader(self) -> int | None:
        """Returns the id of the node that should lead while it is healthy, if one was chosen."""
        return self.status().preferred_leader

    def set_preferred_leader(self, id: int | None) -> None:
        """Makes the node `id` lead whenever it is healthy, or with `None` lets any node lead.

        The cluster stores the choice, so it survives restarts. The call does not wait for the leader to change.
        """
        self._group().set_preferred_leader(id)

    def transfer_leadership(self, to: int) -> None:
        """Makes the node `to` the leader without losing a write. Call it on the leader.

        Another node raises `UnavailableError` with the name of the leader, however often the call is repeated.
        """
        self._group().transfer_leadership(to)

    def snapshot_failure(self) -> str | None:
        """Returns why this node cannot copy the leader's data and what to do, if that is so. It keeps trying."""
        return self.status().snapshot_failure

    def remove_node(self, id: int, *, force: bool = False) -> None:
        """Removes a node. Without `force`, the store must keep a running majority and a spare copy.

        Call it on a node that stays. A follower can remove itself too, after which its calls fail.
        """
        self._group().remove_node(id, force)

    def raise_cluster_version(self) -> int:
        """Ends a rolling upgrade, and returns the cluster version. If it has risen, no node can be rolled back."""
        return self._group().raise_cluster_version()

    def set_mode(
        self,
        *,
        route: Literal["star", "chain"] | None = None,
        commit: Literal["majority", "all"] | None = None,
        min_in_sync: int | None = None,
    ) -> None:
        """Changes how all stores of the cluster replicate.

        With the `route` "star" the leader sends to each node, and with "chain" each node sends to the next. A write is
        committed once a "majority" has it, or "all" the nodes that are in sync, which must be at least `min_in_sync`.
        """
        self._group().set_mode(route, commit, min_in_sync)

    def plan_recovery(self) -> Recovery:
        """Returns what `recover` would do, and changes nothing."""
        return Recovery(**self._group().recover(None))

    def recover(self, lost: Iterable[int]) -> Recovery:
        """Continues without the nodes `lost`, which must stay stopped. Acknowledged writes can be lost."""
        return Recovery(**self._group().recover(list(lost)))
