"""One node of a replicated key-value service on `asyncio`. `drill.py` starts three of them.

    python service.py DIRECTORY PEER_ADDRESS ALL_PEER_ADDRESSES CLIENT_PORT

A client sends lines of JSON, such as ["put", "tide", {"metres": 6.1}], ["get", "tide"] or ["leads"]. Each gets one line
back, which is ["ok", RESULT] or ["error", REASON]. Any node serves any request.
"""

import asyncio
import contextlib
import json
import logging
import sys
from typing import Any

import strandline
import strandline.aio


async def execute(db: strandline.aio.Db, documents: strandline.aio.Keyspace[str, Any], request: object) -> object:
    match request:
        case ["put", str(key), value]:
            await documents.put(key, value)  # Returns when a majority of the nodes has it on disk.
            return None
        case ["get", str(key)]:
            return await documents.get(key)  # Sees every write that any node has acknowledged.
        case ["leads"]:
            return (await anext(db.leadership())).is_leader
        case _:
            raise ValueError("unknown request")


async def main(directory: str, address: str, join: str, port: str) -> None:
    # Nodes on several machines also need `secret_file` or `tls`.
    async with strandline.aio.open(directory, replicated=strandline.Node(address, join)) as db:
        documents = await db.keyspace("documents", keys=str, values=strandline.JSON)

        async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            with contextlib.closing(writer), contextlib.suppress(ConnectionError):
                async for line in reader:
                    try:
                        reply = ["ok", await execute(db, documents, json.loads(line))]
                    except (strandline.Error, ValueError) as error:
                        # After `UnknownOutcomeError` the put may still take effect. Repeating a put is harmless.
                        reply = ["error", str(error)]
                    writer.write(json.dumps(reply).encode() + b"\n")
                    await writer.drain()

        async with await asyncio.start_server(serve, "127.0.0.1", int(port)) as server:
            await server.serve_forever()


if __name__ == "__main__":
    if len(sys.argv) != 5:
        sys.exit(__doc__)
    logging.basicConfig(level=logging.WARNING)
    with contextlib.suppress(KeyboardInterrupt):
        asyncio.run(main(*sys.argv[1:]))
