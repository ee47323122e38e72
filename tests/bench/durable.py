"""Measurements of durable sessions. Each function runs one round on fresh nodes and returns its figures."""

import contextlib
import time
import zlib
from concurrent.futures import ThreadPoolExecutor
from functools import partial

from brokers import Broker, fresh, three
from client import Client
from load import SETTLE_S, TOPIC, Bench, Figure, Side, cpu_ratio

GROUPS = range(1, 9)
LEADER = 3
KILLS = 9
STEADY = "durable --payload 256 --rate 1000"


def saturating(payload: int = 256, window: int = 16) -> str:
    return f"durable -i pairs --payload {payload} --window {window}"


def first_to_last(members: list[Broker]) -> Side:
    return Side(members, [members[-1]], [members[0]])


def name_in_each_group() -> dict[int, str]:
    """A client identifier for each session group."""
    return {1 + zlib.crc32(name.encode()) % len(GROUPS): name for name in (f"s{number}" for number in range(100))}


def load(bench, members, options):
    """Publishers are at the first node, subscribers at the last."""
    return bench.load(options, first_to_last(members))[0]["steps"]


def pairs(bench, members, payload=256, window=16):
    """A second call uses the same sessions. Those of the first would otherwise queue its messages."""
    return load(bench, members, f"{saturating(payload, window)} -d {bench.seconds}")["deliver"]


def away(bench, members, clients, messages_each, options="", payload=256):
    sizes = f"--clients {clients} --messages {clients * messages_each} --payload {payload}"
    return load(bench, members, f"offline -i away {sizes} {options}")


def one_node(bench):
    with fresh(bench.broker) as node:
        return [Figure("durable pairs, one node", "per s", pairs(bench, [node])["per_s"], least=30_000)]


def across(bench):
    with three(bench.broker) as members:
        step = pairs(bench, members)
    return [Figure("durable pairs, across nodes", "per s", step["per_s"], least=25_000, goal=55_000),
            Figure("  CPU of all nodes", "us each", step["cpu_us_each"], 100, goal=60)]


def puback(bench):
    with three(bench.broker) as members:
        latency = away(bench, members, 50, bench.scaled(200), "--rate 1000")["publish"]["latency_us"]
        sync_ms = 1000 * members[0].metric("flotte_fsync_seconds_sum") / members[0].metric("flotte_fsync_seconds_count")
    return [Figure("durable PUBACK at 1k/s, p50", "ms", latency["p50"] / 1000, 3 + 2 * sync_ms),
            Figure("  p99", "ms", latency["p99"] / 1000, 10 + 2 * sync_ms),
            Figure("  one sync, mean", "ms", sync_ms)]


def steady(bench: Bench, burst: int = 1) -> list[Figure]:
    """The peer is one node that keeps the queues in memory. It only gives the CPU time a scale that fits other machines."""
    with three(bench.broker) as members, fresh(bench.peer) as peer:
        options = f"{STEADY} --burst {burst} --turn 1 -d {bench.seconds}"
        reports = bench.load(options, first_to_last(members), peer)
    return [cpu_ratio("durable across nodes, 1k/s" + " in bursts" * (burst > 1), reports)]


def offline(bench):
    with three(bench.broker) as members:
        steps = away(bench, members, 50, bench.scaled(8000))
    return [Figure("queueing for 50 offline sessions", "per s", steps["publish"]["per_s"], least=25_000),
            Figure("  draining them", "per s", steps["deliver"]["per_s"], least=70_000)]


def connect(bench):
    with three(bench.broker) as members, ThreadPoolExecutor() as pool:
        saturating = pool.submit(pairs, bench, members, window=1000)
        members[0].wait_until(lambda: members[0].metric("flotte_messages_received_total"))
        steps = bench.load(f"churn --durable -d {bench.seconds}", Side(members, [members[0]]))[0]["steps"]
        saturating.result()
    return [Figure("CONNECT beside saturated queues, p99", "ms", steps["connect"]["latency_us"]["p99"] / 1000, 250)]


def disk(bench):
    with three(bench.broker) as members:
        count = away(bench, members, 200, bench.scaled(10_000), "--only fill", payload=64)["publish"]["count"]
        sizes = [sum(file.stat().st_blocks * 512 for file in (member.directory / "data").rglob("*")) for member in members]
    return [Figure("a queued message of 64 bytes on disk", "bytes", max(sizes) / count, 400)]


def written(bench):
    payload, passed, total = 4096, 0, bench.scaled(10 << 30)
    with three(bench.broker) as members:
        while passed < total:
            pairs(bench, members, payload)
            passed = members[0].metric("flotte_messages_received_total") * payload
        most = max(member.written_bytes() for member in members)
    return [Figure(f"written by a node while {total / 2**30:.3g} GiB pass", "per byte", most / passed, 4)]


def backlog(bench):
    each = bench.scaled(1000)
    with three(bench.broker) as members:
        away(bench, members, 1000, each, f"--only fill -d {SETTLE_S}", payload=1024)
        resident = max(member.resident_mib() for member in members)
        away(bench, members, 1000, each, "--only drain", payload=1024)
    return [Figure(f"{1000 * each:,} queued messages of 1 KiB", "MiB a node", resident, 600)]


def sessions(bench):
    count = bench.scaled(100_000)
    with three(bench.broker) as members:
        before_mib = sum(member.resident_mib() for member in members)
        steps = away(bench, members, count, 0, f"--only fill --publishers 1 --handshakes 400 -d {SETTLE_S}")
    grown = steps["wait"]["resident_kib"] - 1024 * before_mib
    return [Figure(f"{count:,} durable sessions", "KiB a replica", grown / (3 * count), 1.5)]


def restart(bench):
    """From the start of the processes until all clients are connected and each has got a new message."""
    filters = 1000 * bench.scaled(1000)
    with three(bench.broker) as members, ThreadPoolExecutor(1000) as pool:
        away(bench, members, 1000, 0, f"--filters {filters} --only fill")
        for member in members:
            member.kill()
        began = time.monotonic()
        for member in members:
            member.start_again()
        for member in members:
            member.wait_until(member.is_ready)
        ready = time.monotonic()

        def come_back(number):
            client = Client(members[number % 3].addr, f"away-s{number}", durable=True)
            client.publish(f"{TOPIC}/{number}/0/state", b"back")
            client.receive()
            return client

        returns = [pool.submit(come_back, number) for number in range(1000)]
        failed = sum(one.exception() is not None for one in returns)
        seconds = time.monotonic() - began
        # The routes for QoS 0 are added after CONNACK. That must not disconnect any client either.
        for member in members:
            member.wait_until(lambda: not member.metric("flotte_proposer_commands"))
        closed = max(failed, 1000 - sum(member.metric("flotte_connections") for member in members))
    return [Figure(f"{filters:,} subscriptions after restart", "s", seconds, 30),
            Figure("  until the nodes are ready", "s", ready - began), Figure("  clients closed", "", closed, 0)]


def filters(bench):
    """100 clients send 8,000 new filters each without waiting. Every second client has a durable session."""
    with three(bench.broker) as members, ThreadPoolExecutor(100) as pool:
        clients = [Client(members[number % 3].addr, f"storm-{number}", durable=number % 2) for number in range(100)]
        began = time.monotonic()
        storm = [pool.submit(client.subscribe, [[f"storm/{number}/{a}/{b}" for b in range(500)] for a in range(16)])
                 for number, client in enumerate(clients)]
        closed = sum(one.exception() is not None for one in storm)
        return [Figure("800,000 new filters at once", "s", time.monotonic() - began), Figure("  clients closed", "", closed, 0)]


def replay(bench):
    """15,000 durable clients subscribe at once, and each gets four retained messages of 4 KiB."""
    with three(bench.broker) as members, ThreadPoolExecutor(200) as pool:
        clients = list(pool.map(lambda number: Client(members[number % 3].addr, f"r{number}", durable=True), range(15_000)))
        for number in range(4):
            clients[0].publish(f"config/{number}", bytes(4096), retain=True)
        began, before = time.monotonic(), members[0].written_bytes()
        for client in clients:
            client.send_subscribe(1, ["config/#"])
        for client in clients:
            # The SUBACK and the messages.
            if sum(len(client.receive()) > 4096 for _ in range(5)) != 4:
                bench.faults.append("a retained message is missing")
        written_kib = (members[0].written_bytes() - before) / 1024
        return [Figure("15,000 replays of 16 KiB at once", "s", time.monotonic() - began),
                Figure("  written by a node", "KiB each", written_kib / len(clients), 4)]


def longest_wait(address, group):
    """Publishes for the session of a group for four seconds."""
    with contextlib.closing(Client(address, f"publisher-{group}", durable=True)) as client:
        longest, end = 0, time.monotonic() + 4
        while (began := time.monotonic()) < end:
            client.publish(f"group/{group}", bytes(256))
            longest = max(longest, time.monotonic() - began)
            time.sleep(0.01)
        return longest


def kill(bench):
    """Kills each node in turn. One publisher for each session group is at the next node."""
    names = name_in_each_group()
    waits = {True: [], False: []}
    with three(bench.broker) as members, ThreadPoolExecutor(len(GROUPS)) as pool:
        for group, name in names.items():
            with contextlib.closing(Client(members[0].addr, name, durable=True)) as client:
                client.subscribe([[f"group/{group}"]])
        for turn in range(KILLS):
            victim, home = members[turn % 3], members[(turn + 1) % 3]
            received = home.metric("flotte_messages_received_total")
            running = [pool.submit(longest_wait, home.addr, group) for group in GROUPS]
            home.wait_until(lambda: home.metric("flotte_messages_received_total") > received + 400)
            led = [victim.metric("flotte_raft_role", f'"{group}"') == LEADER for group in GROUPS]
            victim.kill()
            for was_led, wait in zip(led, running):
                waits[was_led].append(wait.result())
            victim.start_again()
            victim.wait_until(victim.is_ready)
    return [Figure("longest wait for PUBACK, leader killed", "s", max(waits[True]), 2.0),
            Figure("  another node killed", "s", max(waits[False]), 1.5)]


MEASUREMENTS = {"durable": one_node, "durable-steady-bursts": partial(steady, burst=10)} | {
    f"durable-{measure.__name__}": measure
    for measure in (across, steady, puback, offline, connect, disk, written, backlog, sessions, restart, filters, replay, kill)
}
