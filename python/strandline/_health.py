"""The problems of a store, and the rescue of a corrupt one."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal

from . import _native
from ._types import Path


@dataclass(frozen=True)
class Problem:
    """A condition that needs attention now. Its texts contain no key and no value."""

    kind: str
    """A fixed name, such as node-down or disk-full."""
    severity: Literal["notice", "warning", "critical"]
    node: int | None
    """The node that has the problem, if this node has learned of it from its cluster."""
    description: str
    remedy: str

    def __str__(self) -> str:
        return f"{self.severity} {self.kind}: {self.description}. {self.remedy}"


@dataclass(frozen=True)
class Health:
    """The problems of a store as one node sees them, most severe first. It is true if `is_ok` is."""

    is_ok: bool
    """Whether no problem is more than a notice."""
    problems: list[Problem]

    def __bool__(self) -> bool:
        return self.is_ok

    def __str__(self) -> str:
        return "\n".join(["all is well"] * self.is_ok + [str(problem) for problem in self.problems])


@dataclass(frozen=True)
class LostRange:
    """Keys from `start` up to but excluding `end` that may be missing.

    The bounds are bytes. In a typed keyspace, compare them with `encode_key`, or try `decode_key`.
    """

    keyspace: str
    start: bytes
    end: bytes | None


@dataclass(frozen=True)
class Salvaged:
    """The number of `keys` in the new store. Outside of the `lost` ranges, it equals the old one."""

    keys: int
    lost: list[LostRange]
    damaged_files: list[str]


def salvage(source: Path, destination: Path, *, stale: bool = False) -> Salvaged:
    """Copies each key of a corrupt store whose current value is certain into a new store in an empty directory.

    It changes nothing in `source`. With `stale=True`, that is the directory of a node.
    """
    keys, lost, damaged_files = _native.salvage(source, destination, stale)
    return Salvaged(keys, [LostRange(*fields) for fields in lost], damaged_files)
