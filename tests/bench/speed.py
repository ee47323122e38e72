"""CPU time and latency of one node, mostly against the peer."""

import os
import time
from functools import partial

from brokers import CannotMeasure, fresh
from load import SETTLE_S, Bench, Figure, cpu_ratio, ratio

# name: (title, arguments of `flotte bench`, limit and goal for the CPU time per delivery, divided by the peer's).
LOADS = {
    "qos0": ("100 pairs, QoS 0, 20k/s", "pairs -q 0 --rate 20000", 1.2, 0.65),
    "qos1": ("100 pairs, QoS 1, 10k/s", "pairs -q 1 --rate 10000", 1.2, 0.70),
    "qos2": ("100 pairs, QoS 2, 5k/s", "pairs -q 2 --rate 5000", 1.2, 0.70),
    "fanin": ("fan-in 500 -> 1, QoS 1, 10k/s", "fan-in --rate 10000", 1.2, 0.65),
    "fanout": ("fan-out 1 -> 500, 30k/s", "fan-out --rate 60", 1.2, 0.50),
    "qos0-bursts": ("100 pairs, QoS 0, 20k/s in bursts", "pairs -q 0 --rate 20000 --burst 20", 1.2, 1.0),
    "qos1-bursts": ("100 pairs, QoS 1, 10k/s in bursts", "pairs -q 1 --rate 10000 --burst 10", 1.2, 0.9),
    "qos2-bursts": ("100 pairs, QoS 2, 5k/s in bursts", "pairs -q 2 --rate 5000 --burst 5", 1.3, 0.9),
    # Not every peer has MQTT 5.
    "shared-bursts": ("shared 100 -> 10, QoS 1, 10k/s in bursts", "shared -V 311 --rate 10000 --burst 10", 1.3, 0.9),
    "shared": ("shared 100 -> 10, QoS 1, 10k/s", "shared -V 311 --rate 10000", 1.2, 0.70),
    "closed0": ("100 pairs, QoS 0, closed loop", "pairs -q 0 --window 64", 0.09, 0.05),
    "closed1": ("100 pairs, QoS 1, closed loop", "pairs -q 1 --window 64", 0.06, 0.04),
}
# name: (title, listener, more arguments of `flotte bench`). These figures have no limit.
CONNECTS = {
    "connect-ws": ("WebSocket", "ws", ""),
    "connect-tls": ("TLS 1.3", "mqtts", ""),
    "connect-tls-resumed": ("TLS 1.3, resumed", "mqtts", "--resume"),
    "connect-tls12": ("TLS 1.2", "mqtts", "--tls12"),
    "connect-tls12-resumed": ("TLS 1.2, resumed", "mqtts", "--tls12 --resume"),
}
RETAINING = "pairs --pairs 50 --retain -q 0 --payload 100"
CHURN_WINDOW = 8
# With this many at once, connects share their commits.
CROWD_WINDOW = 64
STORM_WINDOW = 1_024


def in_turns(bench, options, other=None):
    with fresh(bench.broker) as broker, fresh(other or bench.peer) as versus:
        return bench.load(options, broker, versus)


def paced(bench, title, options, most, goal):
    return [bench.against_peer(cpu_ratio(title, in_turns(bench, f"{options} -d {bench.seconds}"), most=most, goal=goal))]


def filters(bench):
    count = bench.scaled(200_000)
    reports = in_turns(bench, f"filters --filters {count} -d {bench.seconds}")
    # Memory is read after the load, when the buffers of the SUBSCRIBEs are free again.
    own, other = (1024 * (report["steps"]["deliver"]["resident_kib"] - report["steps"]["connect"]["resident_kib"]) / count
                  for report in reports)
    return [bench.against_peer(cpu_ratio(f"{count:,} filters, 5k/s", reports, goal=0.70)),
            Figure("  memory for a distinct filter", "bytes", own, goal=250, other=other),
            bench.against_peer(cpu_ratio("  a new filter", reports, "subscribe", most=2.8, goal=1.2))]


def many_filters(bench, title, count, options, most):
    """Matching must not depend on the size of the table."""
    count = bench.scaled(count)
    reports = in_turns(bench, f"filters --filters {count} --versus-filters 1000 {options} -d {bench.seconds}", bench.broker)
    return [cpu_ratio(f"{count:,} : 1,000 {title}, 5k/s", reports, most=most, goal=1.0)]


def retained(bench):
    """Ten subscribers in a row get all messages. The kernel's count of CPU time is too coarse for one."""
    count = bench.scaled(50_000)
    reports = in_turns(bench, f"retained --messages {count} --subscribers 10 --handshakes 1")
    return [bench.against_peer(cpu_ratio(f"retained replay of {count:,}", reports, goal=0.12))]


def retained_stream(bench: Bench, burst: int, most: float) -> list[Figure]:
    """Devices retain their state at QoS 0. Mosquitto saves such messages every 30 minutes."""
    with fresh(bench.broker) as broker, fresh(bench.peer) as peer:
        reports, written = retain_steadily(bench, f"--rate 2000 --burst {burst}", bench.seconds, broker, peer)
    latency_us = reports[0]["steps"]["deliver"]["latency_us"]
    title = "50 pairs, retained QoS 0, 2k/s" + " in bursts" * (burst > 1)
    return [bench.against_peer(cpu_ratio(title, reports, most=most, goal=1.5)),
            Figure("  written for a message", "bytes", written, most=1_000),
            Figure("  latency, median", "ms", latency_us["p50"] / 1000, most=5),
            Figure("  latency, p99", "ms", latency_us["p99"] / 1000, most=10, goal=5)]


def retained_home(bench):
    """The same at the rate of a home. The run is long, so that the connects hardly count."""
    rate = 20
    with fresh(bench.broker) as broker:
        _, written = retain_steadily(bench, f"--rate {rate}", 6 * bench.seconds, broker)
    return [Figure("retained QoS 0, 20/s: written in a day", "GB", written * rate * 86_400 / 1e9, most=1.2, goal=1)]


def retain_steadily(bench, pace, seconds, broker, *peers):
    """Returns the reports, and the bytes that the broker wrote for a message, from the start of the load to its last sync."""
    time.sleep(SETTLE_S)
    with bench.start(f"{RETAINING} {pace} -d {seconds}", broker, *peers) as running:
        running.wait_for("warming up")
        before = broker.written_bytes()
        reports = running.reports()
    return reports, (broker.written_bytes() - before) / reports[0]["messages"]["delivered"]


def connect(bench, window, most, goal):
    reports = in_turns(bench, f"churn --window {window} -d {bench.seconds}")
    own, other = (report["steps"]["connect"]["per_s"] for report in reports)
    return [bench.against_peer(cpu_ratio(f"connects, TCP, {window} at once", reports, "connect", most, goal)),
            Figure("  rate", "per s", own, other=other)]


def connect_and_stay(bench, window):
    reports = in_turns(bench, f"connect --clients {bench.scaled(15_000)} --window {window} -d 0")
    return [bench.against_peer(cpu_ratio(f"connects that stay, {window:,} at once", reports, "connect", goal=1.5))]


def connect_over(bench, title, listener, options):
    with fresh(bench.broker, listener) as broker:
        time.sleep(SETTLE_S)
        report = bench.load(f"churn --window {CHURN_WINDOW} {options} -d {bench.seconds}", broker)[0]
    step = report["steps"]["connect"]
    # `tls_resumed` includes the warm-up, which has the first handshakes.
    if "--resume" in options and report["tls_resumed"] < step["count"]:
        bench.faults.append("not every session was resumed")
    return [Figure(f"connects, {title}", "CPU ms each", step["cpu_us_each"] / 1000), Figure("  rate", "per s", step["per_s"])]


def latency(bench):
    """Both brokers get the same rate: half of what the slower one reaches in a closed loop."""
    with fresh(bench.broker) as broker, fresh(bench.peer) as peer:
        saturated = bench.load(f"pairs -q 1 --window 64 -d {bench.seconds}", broker, peer)
        rate = round(min(report["steps"]["deliver"]["per_s"] for report in saturated) / 2)
        reports = bench.load(f"pairs -q 1 --rate {rate} -d {bench.seconds}", broker, peer)
    us = [report["steps"]["deliver"]["latency_us"] for report in reports]
    return [bench.against_peer(ratio("p99.9 at half the saturation rate", "ratio", [one["p999"] for one in us], goal=1.0)),
            ratio("  p50", "ratio", [one["p50"] for one in us]), Figure("  the rate, QoS 1", "per s", rate)]


def one_core(bench):
    """A node counts the cores that it may use, so `taskset` configures it."""
    if len(os.sched_getaffinity(0)) < 2:
        raise CannotMeasure("this needs two cores")
    with fresh(bench.broker, cores=1) as one, fresh(bench.broker, cores=2) as two:
        return [cpu_ratio(f"one core : two, {title}", bench.load(f"{options} -d {bench.seconds}", one, two), goal=1.0)
                for title, options, *_ in (LOADS[name] for name in ("qos0", "qos1", "fanout", "closed1"))]


MEASUREMENTS = {
    **{name: partial(paced, title=title, options=options, most=most, goal=goal) for name, (title, options, most, goal) in LOADS.items()},
    "filters": filters,
    "filters-growth": partial(many_filters, title="filters", count=200_000, options="", most=1.3),
    "filters-wildcards": partial(many_filters, title="filters, + and #", count=1_000_000, options="--wildcards", most=None),
    "retained": retained,
    "retained-stream": partial(retained_stream, burst=1, most=2.2),
    "retained-stream-bursts": partial(retained_stream, burst=20, most=2.2),
    "retained-home": retained_home,
    "connect": partial(connect, window=CHURN_WINDOW, most=4.2, goal=2.0),
    "connect-crowd": partial(connect, window=CROWD_WINDOW, most=2.1, goal=1.3),
    "connect-stay": partial(connect_and_stay, window=CROWD_WINDOW),
    "connect-stay-storm": partial(connect_and_stay, window=STORM_WINDOW),
    **{name: partial(connect_over, title=title, listener=listener, options=options) for name, (title, listener, options) in CONNECTS.items()},
    "latency": latency,
    "one-core": one_core,
}
