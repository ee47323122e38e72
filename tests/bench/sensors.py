"""Resident memory of sleeping MQTT-SN clients, and of what they consist of."""

import ipaddress
import socket
import time

from brokers import CannotMeasure, fresh
from load import Figure
from memory import RELEASE_S

CLEAN = 0x04
AT_ONCE = 100
ANSWER_S = 10
# Each client has an address of its own, so its socket can be closed while it sleeps.
FIRST_ADDRESS = ipaddress.ip_address("127.1.0.1")
# A connection holds on to its SUBSCRIBE for ten seconds.
REST_S = RELEASE_S + 10


def sleepers(bench):
    count = bench.scaled(40_000)
    return [Figure(f"sleeping MQTT-SN client, {title}", "KiB each", kib_each(bench, count, flags, subscribes), most, goal=1.0)
            for title, flags, subscribes, most in (("no subscription", CLEAN, False, 1.9), ("one subscription", CLEAN, True, 2.2),
                                                   ("durable, one subscription", 0, True, 4.0))]


def kib_each(bench, count, flags, subscribes):
    """The first half of the clients fills the buffers of a fixed size. The second half is measured."""
    with fresh(bench.broker, "mqtt-sn") as broker:
        host, port = broker.addr.rsplit(":", 1)
        resident = []
        for half in (range(count), range(count, 2 * count)):
            for start in half[::AT_ONCE]:
                put_to_sleep((host, int(port)), range(start, min(start + AT_ONCE, half.stop)), flags, subscribes)
            time.sleep(REST_S)
            resident.append(broker.resident_mib("RssAnon"))
    return (resident[1] - resident[0]) * 1024 / count


def put_to_sleep(gateway, numbers, flags, subscribes):
    devices = {number: socket.socket(type=socket.SOCK_DGRAM) for number in numbers}
    for number, device in devices.items():
        device.settimeout(ANSWER_S)
        device.bind((str(FIRST_ADDRESS + number), 0))
        device.connect(gateway)

    def ask(request, is_accepted):
        for number, device in devices.items():
            body = request(number)
            device.send(bytes([len(body) + 1]) + body)
        for device in devices.values():
            if not is_accepted(answer := device.recv(64)):
                raise CannotMeasure(f"the gateway has answered {answer.hex(' ')}")

    ask(lambda number: bytes([0x04, flags, 1, 0, 60]) + b"sensor-%d" % number, lambda answer: answer == b"\x03\x05\x00")
    if subscribes:
        ask(lambda number: b"\x12\x20\x00\x01to/%d" % number, lambda answer: answer[1] == 0x13 and answer[-1] == 0)
    ask(lambda _: b"\x18\xff\xff", lambda answer: answer == b"\x02\x18")
    for device in devices.values():
        device.close()


MEASUREMENTS = {"sleepers": sleepers}
