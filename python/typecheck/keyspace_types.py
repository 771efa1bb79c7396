"""The types that a type checker must see. mypy checks this file, and nothing runs it.

Each `type: ignore` marks a mistake that must be reported, because strict mode refuses a comment that is not needed.
"""

from collections.abc import MutableMapping
from typing import Any

from typing_extensions import assert_type

import strandline
import strandline.aio


def blocking(db: strandline.Db, codec: strandline.Codec[complex]) -> None:
    assert_type(db[b"key"], bytes)
    assert_type(db.keyspace("plain"), strandline.Keyspace[bytes, bytes])
    assert_type(db.keyspace("json", keys=int, values=strandline.JSON), strandline.Keyspace[int, Any])
    assert_type(db.keyspace("own", values=codec), strandline.Keyspace[bytes, complex])
    assert_type(db.keyspace("rust", keys=strandline.RustType[int]("u32")), strandline.Keyspace[int, bytes])

    tides = db.keyspace("tides", keys=tuple[str, int], values=float)
    assert_type(tides.get(("Brest", 10)), float | None)
    assert_type(tides.pop(("Brest", 10), None), float | None)
    assert_type(next(tides.prefix(("Brest",))), tuple[tuple[str, int], float])
    assert_type(next(reversed(tides.values())), float)
    assert_type(db.snapshot().on(tides).multi_get([("Brest", 10)]), list[float | None])
    assert_type(db.transact(lambda tx: tx.on(tides)["Brest", 10]), float)
    mapping: MutableMapping[tuple[str, int], float] = tides
    mapping.clear()

    tides["Brest"] = 6.1  # type: ignore[index]
    db.batch().on(tides).put(("Brest", 10), "high")  # type: ignore[arg-type]
    db.snapshot()[b"key"] = b""  # type: ignore[index]


async def awaiting() -> None:
    async with strandline.aio.open("data", sync=False) as db:
        names = await db.keyspace("names", keys=int, values=str)
        assert_type(await names.get(7), str | None)
        async for pair in names.range(1, 9):
            assert_type(pair, tuple[int, str])
        async with db.transaction() as tx:
            assert_type(await tx.on(names).get(7, ""), str)

        await names.put("7", "Ada")  # type: ignore[arg-type]
    await strandline.aio.open("data", synced=False)  # type: ignore[call-arg]
