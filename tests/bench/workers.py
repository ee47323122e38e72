"""How long a job waits for the one idle worker of a shared queue, while all others hang."""

import contextlib
import socket
import statistics
import time
from functools import partial

from brokers import Broker, CannotMeasure, three
from client import Client
from load import Bench, Figure

FILTER = "$share/g/jobs"
JOBS = 100
PUBLISHERS = 16
# One job fills a worker.
SETTINGS = {"FLOTTE_SESSION__INFLIGHT_MAX": "1"}


def waits(members: list[Broker], count: int) -> list[float]:
    """Returns the seconds from each publish to its delivery."""
    with contextlib.ExitStack() as stack:
        def connect(kind: str, number: int) -> Client:
            client = Client(members[number % len(members)].addr, f"{kind}-{number}", durable=kind == "worker")
            client.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            return stack.enter_context(contextlib.closing(client))

        publishers = [connect("device", number) for number in range(PUBLISHERS)]
        idle, *hung = [connect("worker", number) for number in range(count)]
        # These jobs use one lane. So the other lanes do not know yet that the workers are full, which is the worst case.
        for worker in hung:
            worker.subscribe([[FILTER]])
            publishers[0].publish("jobs", b"held")
            worker.receive()
        idle.subscribe([[FILTER]])
        seconds: list[float] = []
        for job in range(JOBS):
            began = time.monotonic()
            publishers[job % PUBLISHERS].publish("jobs", b"job")
            idle.take()
            seconds.append(time.monotonic() - began)
        return seconds


def measure(bench: Bench, count: int, most_ms: float) -> list[Figure]:
    figures: list[Figure] = []
    for title, key in [("one lane", "NO_LANES"), ("lanes", "LANES")]:
        with three(bench.broker, SETTINGS | {f"FLOTTE_SHARED__{key}": "g"}) as members:
            try:
                seconds = waits(members, count)
            except OSError as error:
                raise CannotMeasure(f"a worker or a publisher: {error}") from error
        figures += [Figure(f"1 of {count} workers idle, {title}, longest", "ms", 1000 * max(seconds), most_ms, goal=250),
                    Figure("  median", "ms", 1000 * statistics.median(seconds))]
    return figures


MEASUREMENTS = {
    "workers-hung": partial(measure, count=20, most_ms=250),
    "workers-hung-200": partial(measure, count=200, most_ms=1000),
}
