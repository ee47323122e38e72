"""Three nodes as in three zones with network disks: a round trip takes 2 ms longer, and a sync 3 ms. Clients have no delay.

Both delays come from outside the broker. The nodes advertise the ports of `relay.c`, and preload the test kit's slow disk.
The column "other" has the same load without the relay and the slow disk. It runs afterwards, so that each has the whole machine.
"""

import contextlib
import os
import socket
import statistics
import struct
import subprocess
import tempfile
import time
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import NamedTuple

import speed
from brokers import Broker, CannotMeasure, cluster, cpu_s, free_addresses, three
from durable import first_to_last, saturating
from load import Bench, Figure, Side, Timing

HERE = Path(__file__).resolve().parent
ROUND_TRIP_US = 2000
SYNC_US = 3000
PROBE_PAUSE_S = 0.05


class Row(NamedTuple):
    title: str
    options: str
    # The step of the report that has the rate and the latencies.
    step: str


ROWS = {
    "zones-puback": Row("durable PUBACK at 100/s", "durable --payload 256 --rate 100", "publish"),
    "zones-connect": Row(f"connects, {speed.STORM_WINDOW:,} at once", f"churn --window {speed.STORM_WINDOW}", "connect"),
    "zones-durable": Row("durable, 256 bytes, saturated", saturating(256, window=512), "deliver"),
    "zones-durable-large": Row("durable, 16 KiB, saturated", saturating(16_384, window=32), "deliver"),
    "zones-live": Row("live QoS 1, saturated", "pairs -q 1 --window 256", "deliver"),
}


class Relay(NamedTuple):
    pid: int
    # The two ends of one more connection through the relay.
    probe: tuple[socket.socket, socket.socket]

    def round_trip_ms(self) -> float:
        began = time.monotonic()
        for sender, receiver in (self.probe, self.probe[::-1]):
            sender.sendall(b".")
            if not receiver.recv(1):
                raise CannotMeasure("the relay has ended")
        return 1000 * (time.monotonic() - began)


def measure(bench: Bench, row: Row) -> list[Figure]:
    try:
        with in_zones(bench.broker, 3, {}) as (members, relay):
            delayed = under_load(bench, row, members, relay)
    except OSError as error:
        raise CannotMeasure(f"nodes with delays: {error}") from error
    with three(bench.broker) as members:
        plain = {figure.title: figure.value for figure in under_load(bench, row, members, None)}
    return [figure._replace(other=plain.get(figure.title)) for figure in delayed]


def under_load(bench: Bench, row: Row, members: list[Broker], relay: Relay | None) -> list[Figure]:
    def counters() -> list[float]:
        return [*syncs(members), time.monotonic(), idle_s(), sum(member.cpu_s() for member in members),
                cpu_s(running.process.pid), cpu_s(relay.pid) if relay else 0]

    trips_ms = []
    with bench.start(f"{row.options} -d {bench.seconds}", Side(members) if row.step == "connect" else first_to_last(members)) as running:
        running.wait_for("measuring")
        if running.process.returncode is not None:
            running.reports()
            raise CannotMeasure("the load was too short to be measured")
        # The counters must be read before the load ends.
        end = time.monotonic() + 0.9 * bench.seconds
        before = counters()
        while not trips_ms or time.monotonic() < end:
            trips_ms.append(relay.round_trip_ms() if relay else 0)
            time.sleep(PROBE_PAUSE_S)
        sync_s, sync_count, seconds, idle, nodes, clients, relaying = (new - old for new, old in zip(counters(), before, strict=True))
        timing = Timing.of(running.reports()[0]["steps"][row.step])

    def cpu(who: str, used_s: float) -> Figure:
        return Figure(f"  CPU of {who}", "% of machine", 100 * used_s / (seconds * os.cpu_count()))

    if "--window" in row.options:
        figures = [Figure(f"zones: {row.title}", "per s", timing.per_s), Figure("  median", "ms", timing.median_ms)]
    else:
        figures = [Figure(f"zones: {row.title}, median", "ms", timing.median_ms)]
    if not sync_count:
        # Live messages need no sync. Those since the start show the delay.
        sync_s, sync_count = before[:2]
    figures += [Figure("  p99", "ms", timing.p99_ms), Figure("  one sync, mean", "ms", 1000 * sync_s / sync_count),
                cpu("everything", seconds * os.cpu_count() - idle), cpu("the nodes", nodes), cpu("the clients", clients)]
    if relay:
        figures += [cpu("the relay", relaying), Figure("  round trip through the relay, median", "ms", statistics.median(trips_ms))]
    return figures


def syncs(members: list[Broker]) -> list[float]:
    """The seconds and the number of all syncs of the journals."""
    return [sum(member.metric(f"flotte_fsync_seconds_{part}") for member in members) for part in ("sum", "count")]


def idle_s() -> float:
    """The time that all cores were idle or waited for a disk."""
    return sum(map(int, Path("/proc/stat").read_text().split()[4:6])) / os.sysconf("SC_CLK_TCK")


@contextlib.contextmanager
def in_zones(program: str, nodes: int, settings: dict[str, str]) -> Iterator[tuple[list[Broker], Relay]]:
    with tempfile.TemporaryDirectory(prefix="flotte-bench-") as name:
        directory = Path(name)
        # The new name turns off the library's clock, which would cost a system call for each reading.
        library = build(HERE.parent / "kit/faults/preload.c", directory, "-shared", "-fPIC", "-Dclock_gettime=unused_clock_gettime")
        (directory / "upset").write_bytes(struct.pack("4q", 0, SYNC_US, 0, 0))
        slow_disk = {"LD_PRELOAD": library, "UPSET_FILE": directory / "upset"}
        probe, *addresses = free_addresses(1 + 4 * nodes)
        binds, advertised = addresses[:3 * nodes], addresses[3 * nodes:]
        with (start_relay(directory, dict(zip(advertised, binds[2 * nodes:], strict=True)), probe) as relay,
              cluster(program, nodes, settings | slow_disk, addresses=binds, advertised=advertised) as members):
            seconds, count = syncs(members)
            if not count or seconds / count < SYNC_US / 1e6:
                raise CannotMeasure(f"LD_PRELOAD does not delay the syncs of {program}; it must be linked dynamically")
            yield members, relay


@contextlib.contextmanager
def start_relay(directory: Path, routes: dict[str, str], probe: str) -> Iterator[Relay]:
    """`routes` has a target for each address of the relay. `probe` is one more free address."""
    def port(address: str) -> int:
        return int(address.rpartition(":")[2])

    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.settimeout(10)
        command = [build(HERE / "relay.c", directory), str(ROUND_TRIP_US // 2), f"{port(probe)}:{listener.getsockname()[1]}",
                   *(f"{port(address)}:{port(target)}" for address, target in routes.items())]
        with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, start_new_session=True) as process:
            if not process.stdout.readline():
                raise CannotMeasure("the relay did not start")
            with socket.create_connection(("127.0.0.1", port(probe))) as near, listener.accept()[0] as far:
                yield Relay(process.pid, (near, far))


def build(source: Path, directory: Path, *flags: str) -> Path:
    output = directory / source.stem
    if subprocess.run(["cc", "-O2", "-Wall", "-Wextra", *flags, "-o", output, source], check=False).returncode:
        raise CannotMeasure(f"cc cannot build {source}")
    return output


MEASUREMENTS = {name: partial(measure, row=row) for name, row in ROWS.items()}
