"""Runs `service.py` on three nodes, kills the leader while clients write, and checks every acknowledged write."""

import asyncio
import contextlib
import itertools
import json
import pathlib
import socket
import subprocess
import sys
import tempfile
from typing import Any

CLIENTS = 12
WRITES_BEFORE_THE_KILL = 200
WRITES_AFTER_THE_KILL = 200
TIME_LIMIT_S = 240


def free_ports(count: int) -> list[int]:
    with contextlib.ExitStack() as stack:
        return [stack.enter_context(socket.create_server(("127.0.0.1", 0))).getsockname()[1] for _ in range(count)]


async def ask(ports: list[int], *request: object) -> Any:
    """Sends a request to one node after another, until one has executed it."""
    for port in itertools.cycle(ports):
        with contextlib.suppress(OSError, ValueError):
            reader, writer = await asyncio.open_connection("127.0.0.1", port)
            with contextlib.closing(writer):
                writer.write(json.dumps(request).encode() + b"\n")
                status, result = json.loads(await reader.readline())
            if status == "ok":
                return result
        await asyncio.sleep(0.05)


async def drill(nodes: dict[int, subprocess.Popen[bytes]]) -> None:
    ports = list(nodes)
    acknowledged: list[int] = []
    numbers = itertools.count()

    async def write(first: int) -> None:
        for number in numbers:
            await ask(ports[first:] + ports[:first], "put", f"order/{number}", {"number": number})
            acknowledged.append(number)

    async def until_acknowledged(count: int) -> None:
        while len(acknowledged) < count:
            await asyncio.sleep(0.01)

    clients = [asyncio.create_task(write(client % len(ports))) for client in range(CLIENTS)]
    await until_acknowledged(WRITES_BEFORE_THE_KILL)
    for leader in itertools.cycle(ports):
        if await ask([leader], "leads"):
            break
    nodes[leader].kill()
    print(f"killed the leader after {len(acknowledged)} acknowledged writes")

    await until_acknowledged(len(acknowledged) + WRITES_AFTER_THE_KILL)
    for client in clients:
        client.cancel()
    await asyncio.gather(*clients, return_exceptions=True)

    for survivor in (port for port in ports if port != leader):
        lost = [number for number in acknowledged if await ask([survivor], "get", f"order/{number}") is None]
        if lost:
            sys.exit(f"the node on port {survivor} lacks the acknowledged writes {lost}")
    print(f"both other nodes have all {len(acknowledged)} acknowledged writes")


def main() -> None:
    ports = free_ports(6)
    peers = [f"127.0.0.1:{port}" for port in ports[3:]]
    service = str(pathlib.Path(__file__).with_name("service.py"))

    with tempfile.TemporaryDirectory() as directory, contextlib.ExitStack() as running:
        nodes = {}
        for port, peer in zip(ports, peers):
            command = [sys.executable, service, f"{directory}/{port}", peer, ",".join(peers), str(port)]
            nodes[port] = running.enter_context(subprocess.Popen(command))
            running.callback(nodes[port].kill)
        asyncio.run(asyncio.wait_for(drill(nodes), TIME_LIMIT_S))


if __name__ == "__main__":
    main()
