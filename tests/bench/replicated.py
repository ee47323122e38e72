"""Durable messages across three nodes, beside the other brokers that replicate a session's queue.

The two clusters take turns, with the same clients and the same disk. Their acknowledgements do not mean the same: see `RIVALS`.
"""

import contextlib
import os
import shutil
import tempfile
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import NamedTuple

from backend import beside_others
from brokers import Broker, CannotMeasure, accepts_clients, free_addresses, three
from load import Bench, Figure, Side, progress
from peers import PEERS, peer_of, write

# The ports of one node: for MQTT, for the other nodes, and one more.
Ports = tuple[str, str, str]
Start = tuple[list[str | Path], dict[str, str | Path]]
# Longer than usual, because a broker needs a moment to adapt to a load.
TURN_S = 1


class Rival(NamedTuple):
    title: str
    puback_means: str
    # Gets the program, an empty directory, the node's place, and the ports of all nodes.
    start: Callable[[str, Path, int, list[Ports]], Start]


def nats(program: str, directory: Path, place: int, ports: list[Ports]) -> Start:
    mqtt, route, client = ports[place]
    routes = ", ".join(f'"nats://127.0.0.1:{other[1]}"' for other in ports)
    config = f"""
        server_name: n{place}
        listen: "127.0.0.1:{client}"
        mqtt {{ listen: "127.0.0.1:{mqtt}", stream_replicas: 3 }}
        cluster {{ name: bench, listen: "127.0.0.1:{route}", routes: [{routes}] }}
        jetstream {{ store_dir: "{directory}" }}
    """
    return [program, "-c", write(directory, "nats.conf", config)], {}


def rabbitmq(program: str, directory: Path, place: int, ports: list[Ports]) -> Start:
    mqtt, distribution, _ = ports[place]
    config = [f"mqtt.listeners.tcp.1 = 127.0.0.1:{mqtt}", "mqtt.allow_anonymous = true", "mqtt.prefetch = 1000",
              "mqtt.durable_queue_type = quorum", "listeners.tcp = none", "distribution.listener.interface = 127.0.0.1",
              "log.console = true", "log.console.level = error", "log.file = false",
              "cluster_formation.peer_discovery_backend = classic_config",
              *(f"cluster_formation.classic_config.nodes.{number + 1} = n{number}@localhost" for number in range(len(ports)))]
    write(directory, ".erlang.cookie", "bench").chmod(0o600)
    environment = {
        "HOME": directory, "ERL_EPMD_PORT": ports[0][2], "ERL_EPMD_ADDRESS": "127.0.0.1", "RABBITMQ_DIST_PORT": distribution,
        "RABBITMQ_NODENAME": f"n{place}@localhost", "RABBITMQ_MNESIA_BASE": directory / "data", "RABBITMQ_LOG_BASE": directory,
        "RABBITMQ_CONFIG_FILE": write(directory, "rabbitmq.conf", "\n".join(config) + "\n"),
        "RABBITMQ_ENABLED_PLUGINS_FILE": write(directory, "plugins", "[rabbitmq_mqtt]."),
    }
    # The first node runs Erlang's port mapper, which would otherwise outlive the brokers.
    mapper = "epmd & " if place == 0 else ""
    return ["sh", "-c", f'{mapper}until epmd -names; do sleep 0.1; done; exec "$0"', program], environment


RIVALS = {
    "nats": Rival("NATS", "a majority has the message in its page cache, not synced", nats),
    "rabbitmq": Rival("RabbitMQ", "a majority has synced the message", rabbitmq),
}


@contextlib.contextmanager
def three_of(rival: Rival, program: str) -> Iterator[list[Broker]]:
    numbers = [address.rpartition(":")[2] for address in free_addresses(9)]
    ports = list(zip(numbers[0::3], numbers[1::3], numbers[2::3], strict=True))
    with contextlib.ExitStack() as stack:
        members = []
        for place in range(3):
            member = Broker(program, stack.enter_context(tempfile.TemporaryDirectory(prefix="flotte-bench-")))
            stack.callback(member.stop)
            member.spawn(*rival.start(program, member.directory, place, ports))
            member.addr = f"127.0.0.1:{ports[place][0]}"
            members.append(member)
        for member in members:
            member.wait_until(partial(accepts_clients, member.addr, ()), pause_s=0.5)
        yield members
        for member in members:
            member.kill()


def program_of(bench: Bench, name: str) -> str:
    """`--peer` chooses another version than the installed one."""
    peer = PEERS[name]
    path = os.pathsep.join([os.environ.get("PATH", ""), "/usr/sbin"])
    found = bench.peer if peer_of(bench.peer) is peer else shutil.which(peer.program, path=path)
    if found is None:
        raise CannotMeasure(f"there is no program {peer.program}; install it with `{peer.install}`")
    return found


def beside(bench: Bench, name: str) -> list[Figure]:
    rival = RIVALS[name]
    progress(f"  a PUBACK of {rival.title} means: {rival.puback_means}")
    with three_of(rival, program_of(bench, name)) as theirs, three(bench.broker) as ours:
        sides = [Side(members, [members[-1]], [members[0]]) for members in (ours, theirs)]
        options = f"durable -i pairs --payload 256 --turn {TURN_S} -d {bench.seconds}"
        steady, saturated = ([report["steps"] for report in bench.load(f"{options} {pace}", *sides)]
                             for pace in ("--rate 1000", "--window 16"))

    def pair(title: str, unit: str, values: Iterator[float]) -> Figure:
        own, other = values
        return Figure(title, unit, own, other=other)

    return [pair(f"durable beside {rival.title}, saturated", "per s", (steps["deliver"]["per_s"] for steps in saturated)),
            pair("  at 1k/s: CPU of all nodes", "us each", (steps["deliver"]["cpu_us_each"] for steps in steady)),
            *(pair(f"  at 1k/s: PUBACK, {share}", "ms", (steps["publish"]["latency_us"][share] / 1000 for steps in steady))
              for share in ("p50", "p99"))]


def backend_beside_nats(bench: Bench) -> list[Figure]:
    """The load of `durable-backend`. The clusters run one after the other."""
    try:
        with three_of(RIVALS["nats"], program_of(bench, "nats")) as members:
            theirs = beside_others(bench, members)
        with three(bench.broker) as members:
            ours = beside_others(bench, members)
    except OSError as error:
        raise CannotMeasure(f"the backend or one of its subscribers: {error}") from error
    return [Figure("backend beside NATS, with 1k/s of others", "per s", ours.per_s, other=theirs.per_s),
            Figure("  PUBACK, median", "ms", ours.median_ms, other=theirs.median_ms),
            Figure("  PUBACK, p99", "ms", ours.p99_ms, other=theirs.p99_ms)]


MEASUREMENTS = {**{f"durable-{name}": partial(beside, name=name) for name in RIVALS}, "backend-nats": backend_beside_nats}
