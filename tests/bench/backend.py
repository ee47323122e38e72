"""A backend that waits for each PUBACK, while others send 1,000 durable messages a second through the same node.

The backend is a client of this script, because a window of `flotte bench durable` waits for deliveries instead.
"""

import contextlib
import socket
import statistics
import time
from concurrent.futures import ThreadPoolExecutor

from brokers import Broker, CannotMeasure, three
from client import Client
from durable import GROUPS, STEADY, first_to_last, name_in_each_group
from load import Bench, Figure, Timing

PAYLOAD_BYTES = 256
# Nearly nothing.
QUIET = "durable --payload 256 --pairs 1 --rate 5"


def read_all(subscriber: Client) -> int:
    """Counts the distinct messages before an empty one."""
    return len(set(iter(subscriber.take, b"")))


def publish_for(backend: Client, seconds: float) -> list[float]:
    """Returns the seconds until each PUBACK. The groups take turns, so that the place of one leader does not decide the result."""
    waits: list[float] = []
    end = time.monotonic() + seconds
    while time.monotonic() < end:
        for group in GROUPS:
            began = time.monotonic()
            backend.publish(f"backend/{group}", len(waits).to_bytes(PAYLOAD_BYTES, "big"))
            waits.append(time.monotonic() - began)
    return waits


def beside_others(bench: Bench, members: list[Broker], load: str = STEADY) -> Timing:
    """The rate and the latencies are the backend's. The CPU time is that of all nodes, for a message of any publisher."""
    with ThreadPoolExecutor(len(GROUPS)) as pool, contextlib.ExitStack() as stack:
        def connect(member: Broker, name: str, durable: bool) -> Client:
            client = stack.enter_context(contextlib.closing(Client(member.addr, name, durable=durable)))
            client.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            # After an error, this wakes the thread that reads.
            stack.callback(client.hang_up)
            return client

        readers = []
        for group, name in name_in_each_group().items():
            subscriber = connect(members[-1], name, durable=True)
            subscriber.subscribe([[f"backend/{group}"]])
            readers.append(pool.submit(read_all, subscriber))
        backend = connect(members[0], "backend", durable=False)
        with bench.start(f"{load} -d {bench.seconds}", first_to_last(members)) as running:
            running.wait_for("measuring")
            waits = publish_for(backend, bench.seconds)
            others = running.reports()[0]["steps"]["deliver"]
        for group in GROUPS:
            backend.publish(f"backend/{group}", b"")
        if lost := len(waits) - sum(reader.result() for reader in readers):
            bench.faults.append(f"{members[0].program}: {lost} of the backend's messages lost")
    cpu_us = Timing.of(others).cpu_us * others["count"] / (others["count"] + len(waits))
    p99_s = statistics.quantiles(waits, n=100, method="inclusive")[-1]
    return Timing(cpu_us, 1000 * statistics.median(waits), 1000 * p99_s, len(waits) / sum(waits))


def measure(bench: Bench) -> list[Figure]:
    try:
        with three(bench.broker) as members:
            timing = beside_others(bench, members)
        with three(bench.broker) as members:
            alone = beside_others(bench, members, QUIET)
    except OSError as error:
        raise CannotMeasure(f"the backend or one of its subscribers: {error}") from error
    return [Figure("backend awaits each PUBACK beside 1k/s", "per s", timing.per_s),
            Figure("  against its rate alone", "ratio", timing.per_s / alone.per_s, own=timing.per_s, other=alone.per_s),
            Figure("  PUBACK, median", "ms", timing.median_ms), Figure("  PUBACK, p99", "ms", timing.p99_ms)]


MEASUREMENTS = {"durable-backend": measure}
