"""A cluster of three nodes. Publishers are at the first node, subscribers at the second; the CPU time of all nodes counts."""

import time
from functools import partial

from brokers import fresh, three, three_with_tls
from load import SETTLE_S, Figure, Side, cpu_ratio

# name: (title, arguments of `flotte bench`, limit and goal for the CPU time per delivery, divided by that of one node).
ACROSS = {
    "across0": ("across nodes, QoS 0, 20k/s", "pairs -q 0 --rate 20000", 2.2, 1.8),
    "across1": ("across nodes, QoS 1, 10k/s", "pairs -q 1 --rate 10000", 2.5, 2.0),
}
# The same loads, in a burst each millisecond.
BURSTS = {
    "across0-bursts": ("across nodes, QoS 0, 20k/s in bursts", "pairs -q 0 --rate 20000 --burst 20", 2.2, 2.0),
    "across1-bursts": ("across nodes, QoS 1, 10k/s in bursts", "pairs -q 1 --rate 10000 --burst 10", 2.5, 2.0),
}
SUBSCRIBING = "subscribe --rate 500"
IDLE_S = 20


def crossing(members):
    return Side(members, [members[1]], [members[0]])


def against_one_node(bench, options):
    with three(bench.broker) as members, fresh(bench.broker) as single:
        return bench.load(f"{options} -d {bench.seconds}", crossing(members), single)


def across(bench, title, options, most, goal):
    return [cpu_ratio(title, against_one_node(bench, options), most=most, goal=goal)]


def across_tls(bench):
    """With TLS between the nodes, against three nodes without it."""
    with three_with_tls(bench.broker) as secure, three(bench.broker) as plain:
        return [cpu_ratio(f"{title}, TLS", bench.load(f"{options} -d {bench.seconds}", crossing(secure), crossing(plain)), most=1.15)
                for title, options, *_ in ACROSS.values()]


def across_latency(bench):
    reports = against_one_node(bench, "pairs -q 1 --rate 5000")
    own, other = (report["steps"]["deliver"]["latency_us"]["p50"] / 1000 for report in reports)
    return [Figure("across nodes, added median at 5k/s", "ms", own - other, 0.5, own=own, other=other)]


def idle_percent(members):
    """Of one core, at the busiest node."""
    time.sleep(3 * SETTLE_S)
    before, began = [member.cpu_s() for member in members], time.monotonic()
    time.sleep(IDLE_S)
    return 100 * max(member.cpu_s() - cpu for member, cpu in zip(members, before)) / (time.monotonic() - began)


def idle(bench):
    with three(bench.broker) as members:
        return [Figure("idle cluster of three, busiest node", "% of a core", idle_percent(members), 2.3, goal=1)]


def idle_alone(bench):
    with fresh(bench.broker) as node:
        return [Figure("idle single node", "% of a core", idle_percent([node]), 0.7, goal=0.2)]


def subscribe(bench):
    with three(bench.broker) as members:
        time.sleep(SETTLE_S)
        step = bench.load(f"{SUBSCRIBING} -d {bench.seconds}", Side(members))[0]["steps"]["subscribe"]
    return [Figure("SUBSCRIBE, new filters at 500/s, p99", "ms", step["latency_us"]["p99"] / 1000, 50)]


def reconnect(bench):
    """Kills a node and reconnects its clients to the others. Measures the time until the last SUBACK."""
    count = bench.scaled(15_000)
    clients = f"idle -i moving --clients {count}"
    with three(bench.broker) as members:
        with bench.start(f"{clients} -d 3600", members[0]) as first:
            first.wait_for("waiting for")
            members[0].kill()
        steps = bench.load(f"{clients} -d 0", Side(members[1:]))[0]["steps"]
    return [Figure(f"reconnect of {count:,} clients", "s", steps["connect"]["seconds"] + steps["subscribe"]["seconds"], 20)]


MEASUREMENTS = {
    **{name: partial(across, title=title, options=options, most=most, goal=goal)
       for name, (title, options, most, goal) in (ACROSS | BURSTS).items()},
    "across-tls": across_tls,
    "across-latency": across_latency,
    "cluster-idle": idle,
    "single-idle": idle_alone,
    "subscribe": subscribe,
    "reconnect": reconnect,
}
