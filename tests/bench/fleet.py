"""Many MQTT 3.1.1 devices in one process. A device has a durable session, a will and a retained status."""

import asyncio
import resource
import socket
import struct
import time
from collections import deque
from collections.abc import Awaitable, Callable, Iterable

from client import CLEAN_SESSION, CONNECT, KEEP_ALIVE, PATIENCE_S, PUBLISH_QOS1, SUBSCRIBE, packet, text

PATTERNS = ["fleet/{client}/cmd/#", "fleet/{client}/status", "fleet/{client}/state"]
DEVICE_TOPICS = {"FLOTTE_CLUSTER__DEVICE_TOPICS": ",".join(PATTERNS)}
RETAINED_WILL_QOS1, USER = 0x2C, 0x80
PUBLISH_TYPE, PUBACK, DISCONNECT = 3, b"\x40\x02", b"\xe0\x00"


class Connection(asyncio.Protocol):
    """Acknowledges each message, and gives it to `on_message`. All other packets wait for `answer`."""

    def __init__(self, on_message: Callable[[str, bytes], None] | None) -> None:
        self.on_message = on_message
        self.input = bytearray()
        self.answers: deque[bytes] = deque()
        self.waiter: asyncio.Future | None = None
        self.is_closed = False
        self.is_present = False

    def connection_made(self, transport: asyncio.Transport) -> None:
        self.transport = transport

    def connection_lost(self, _: Exception | None) -> None:
        self.is_closed = True
        self.wake()

    def data_received(self, data: bytes) -> None:
        self.input += data
        acks = bytearray()
        while found := self.next_packet():
            first, body = found
            if first >> 4 != PUBLISH_TYPE:
                self.answers.append(body)
                continue
            end = 2 + int.from_bytes(body[:2], "big")
            payload = end + 2 if first & 6 else end
            if first & 6:
                acks += PUBACK + body[end:payload]
            if self.on_message:
                self.on_message(body[2:end].decode(), body[payload:])
        if acks:
            self.transport.write(acks)
        self.wake()

    def next_packet(self) -> tuple[int, bytes] | None:
        length = 0
        for place, byte in enumerate(self.input[1:5]):
            length |= (byte & 0x7F) << 7 * place
            if byte < 0x80:
                end = place + 2 + length
                if len(self.input) < end:
                    return None
                found = self.input[0], bytes(self.input[place + 2:end])
                del self.input[:end]
                return found
        return None

    def wake(self) -> None:
        if self.waiter and not self.waiter.done():
            self.waiter.set_result(None)

    async def until(self, condition: Callable[[], object]) -> None:
        while not condition():
            if self.is_closed:
                raise ConnectionResetError("the broker closed the connection")
            self.waiter = asyncio.get_running_loop().create_future()
            timer = asyncio.get_running_loop().call_later(PATIENCE_S, self.transport.abort)
            await self.waiter
            timer.cancel()

    async def answer(self) -> bytes:
        await self.until(lambda: self.answers)
        return self.answers.popleft()

    async def subscribe(self, filters: list[str]) -> None:
        self.transport.write(packet(SUBSCRIBE, b"\0\1" + b"".join(text(one) + b"\1" for one in filters)))
        if set((await self.answer())[2:]) != {1}:
            raise ConnectionRefusedError("a subscription was refused")

    async def publish(self, messages: Iterable[tuple[str, bytes]], *, retain: bool = False, window: int = 64) -> None:
        """Returns when all messages are acknowledged."""
        unanswered, unsent = 0, bytearray()
        for number, (topic, payload) in enumerate(messages):
            if unanswered == window:
                self.transport.write(bytes(unsent))
                unsent.clear()
                await self.until(lambda: self.answers)
                unanswered -= len(self.answers)
                self.answers.clear()
            unsent += packet(PUBLISH_QOS1 | retain, text(topic) + (number % 65_535 + 1).to_bytes(2, "big") + payload)
            unanswered += 1
        self.transport.write(bytes(unsent))
        await self.until(lambda: len(self.answers) == unanswered)
        self.answers.clear()

    async def leave(self) -> None:
        self.transport.write(DISCONNECT)
        await self.until(lambda: self.is_closed)

    def vanish(self) -> None:
        """Resets the connection, so the will is due and the port is free at once."""
        if not self.is_closed:
            self.transport.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            self.transport.abort()


async def connect(address: str, name: str, *, is_device: bool = False,
                  on_message: Callable[[str, bytes], None] | None = None) -> Connection:
    """All clients have one user name. Only a device has a durable session and a will."""
    host, _, port = address.rpartition(":")
    _, connection = await asyncio.get_running_loop().create_connection(lambda: Connection(on_message), host, int(port))
    flags = USER | (RETAINED_WILL_QOS1 if is_device else CLEAN_SESSION)
    fields = [name, *([f"fleet/{name}/status", "offline"] if is_device else []), "fleet"]
    connection.transport.write(packet(CONNECT, text("MQTT") + bytes([4, flags]) + KEEP_ALIVE + b"".join(map(text, fields))))
    connection.is_present, code = await connection.answer()
    if code:
        raise ConnectionRefusedError(f"{name}: CONNACK {code}")
    return connection


async def come_online(address: str, name: str, filters: int, on_message: Callable[[str, bytes], None] | None = None) -> Connection:
    """Does what a device does at each connect: it subscribes to its commands, and retains its status."""
    device = await connect(address, name, is_device=True, on_message=on_message)
    await device.subscribe([f"fleet/{name}/cmd/{number}" for number in range(filters)])
    await device.publish([(f"fleet/{name}/status", b"online")], retain=True)
    return device


async def read_retained(address: str, topics: str, count: int) -> dict[str, bytes]:
    """Waits for the retained messages of `count` topics."""
    found: dict[str, bytes] = {}
    reader = await connect(address, "reader", on_message=found.__setitem__)
    await reader.subscribe([topics])
    await reader.until(lambda: len(found) >= count)
    await reader.leave()
    return found


async def watch_pair(address: str, waits: list[float]) -> None:
    """Records how long each message takes between two clients that need none of the fleet's state."""
    got = []
    reader = await connect(address, "pair-reader", on_message=lambda *_: got.append(None))
    writer = await connect(address, "pair-writer")
    await reader.subscribe(["pair"])
    while True:
        began = time.monotonic()
        await writer.publish([("pair", b"")])
        await reader.until(lambda: len(got) > len(waits))
        waits.append(time.monotonic() - began)
        await asyncio.sleep(0.01)


async def for_each(numbers: Iterable[int], work: Callable[[int], Awaitable[None]], at_once: int = 512) -> None:
    waiting = iter(numbers)

    async def worker() -> None:
        for number in waiting:
            await work(number)

    await asyncio.gather(*(worker() for _ in range(at_once)))


def device_name(number: int) -> str:
    return f"device-{number:07}"


def allow_all_files() -> int:
    """Raises the limit of open files as far as the system allows, and returns it."""
    _, limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (limit, limit))
    return limit
