"""A blocking MQTT 3.1.1 client, for measurements whose load is light for the client."""

import contextlib
import socket

CONNECT, PUBLISH_QOS1, PUBACK, SUBSCRIBE = 0x10, 0x32, 0x40, 0x82
CLEAN_SESSION, USER_AND_PASSWORD = 0x02, 0xC0
PATIENCE_S = 120
# Not every peer allows 0.
KEEP_ALIVE = (3600).to_bytes(2, "big")


def text(value):
    return len(value.encode()).to_bytes(2, "big") + value.encode()


def packet(first, body):
    head, left = [first], len(body)
    while left >= 0x80:
        head.append(left & 0x7F | 0x80)
        left >>= 7
    return bytes([*head, left]) + body


class Client:
    """The constructor connects. Each method raises OSError if the broker closes the connection."""

    def __init__(self, address, name, *, durable, login=()):
        host, _, port = address.rpartition(":")
        self.socket = socket.create_connection((host, int(port)), timeout=PATIENCE_S)
        self.input = self.socket.makefile("rb")
        flags = (0 if durable else CLEAN_SESSION) | (USER_AND_PASSWORD if login else 0)
        self.socket.sendall(packet(CONNECT, text("MQTT") + bytes([4, flags]) + KEEP_ALIVE + b"".join(map(text, [name, *login]))))
        if code := self.receive()[1]:
            raise ConnectionRefusedError(f"{name}: CONNACK {code}")

    def close(self):
        self.input.close()
        self.socket.close()

    def hang_up(self) -> None:
        with contextlib.suppress(OSError):
            self.socket.shutdown(socket.SHUT_RDWR)

    def subscribe(self, lists):
        """Sends one SUBSCRIBE for each list of filters, all at once, and waits for the answers."""
        for number, filters in enumerate(lists, 1):
            self.send_subscribe(number, filters)
        for _ in lists:
            if set(self.receive()[2:]) != {1}:
                raise ConnectionRefusedError("a subscription was refused")

    def send_subscribe(self, number, filters):
        self.socket.sendall(packet(SUBSCRIBE, number.to_bytes(2, "big") + b"".join(text(one) + b"\1" for one in filters)))

    def publish(self, topic, payload, *, retain=False):
        """Waits for the PUBACK."""
        self.socket.sendall(packet(PUBLISH_QOS1 | retain, text(topic) + b"\0\1" + payload))
        self.receive()

    def publish_all(self, messages: list[tuple[str, bytes]], *, retain: bool = False) -> None:
        """Publishes at QoS 1, and waits for the PUBACKs only at the end."""
        for number, (topic, payload) in enumerate(messages, 1):
            self.socket.sendall(packet(PUBLISH_QOS1 | retain, text(topic) + number.to_bytes(2, "big") + payload))
        for _ in messages:
            self.receive()

    def take(self) -> bytes:
        """Acknowledges the next message, which must have QoS 1, and returns its payload."""
        body = self.receive()
        after_topic = body[2 + int.from_bytes(body[:2], "big"):]
        self.socket.sendall(packet(PUBACK, after_topic[:2]))
        return after_topic[2:]

    def receive(self):
        """The body of the next packet."""
        self.read(1)
        length = 0
        for shift in range(0, 28, 7):
            byte = self.read(1)[0]
            length |= (byte & 0x7F) << shift
            if byte < 0x80:
                break
        return self.read(length)

    def read(self, count):
        if len(data := self.input.read(count)) < count:
            raise ConnectionResetError("the broker closed the connection")
        return data
