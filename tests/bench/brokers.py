"""Starts and stops the brokers that are measured: one node, three nodes, or a peer."""

import contextlib
import json
import os
import random
import re
import signal
import socket
import subprocess
import tempfile
import time
import urllib.request
from collections.abc import Iterator
from pathlib import Path

from client import Client
from peers import peer_of

START_S = 60
STOP_S = 10


class CannotMeasure(Exception):
    """There is no result: the setup is wrong, or a broker failed to start or exited."""


class Broker:
    """A running broker of either kind, with one listener for clients on a free port of the loopback interface."""

    def __init__(self, program, directory, listener="mqtt", cores=None):
        self.program = program
        self.cores = cores
        self.directory = Path(directory)
        self.listener = listener
        self.log = self.directory / "log"
        self.process = None
        self.addr = None
        self.login = ()

    def __enter__(self):
        try:
            if peer := peer_of(self.program):
                self.start_peer(peer)
            else:
                self.start_flotte()
        except BaseException:
            self.stop()
            raise
        return self

    def __exit__(self, *_):
        self.stop()

    @property
    def pid(self):
        return self.process.pid

    @property
    def pids(self):
        """The broker's process and its descendants. Some peers are started by a script."""
        found = [self.pid]
        for pid in found:
            found += [int(child) for file in Path(f"/proc/{pid}/task").glob("*/children") for child in file.read_text().split()]
        return found

    def start_peer(self, peer):
        addresses = free_addresses(4)
        ports = (address.rpartition(":")[2] for address in addresses)
        self.spawn(*peer.start(self.program, self.directory, lambda: next(ports)))
        self.addr, self.login = addresses[0], peer.login
        self.wait_until(lambda: accepts_clients(self.addr, self.login))

    def start_flotte(self):
        key = f"FLOTTE_LISTENER__{self.listener.upper().replace('-', '_')}__"
        settings = {f"{key}BIND": "127.0.0.1:0"}
        if self.listener == "mqtts":
            settings |= {f"{key}TLS__CERT": self.directory / "server.pem", f"{key}TLS__KEY": self.directory / "server.key"}
        self.spawn(
            [self.program, "serve", "--data-dir", self.directory / "data"]
            + ["--admin-bind", "127.0.0.1:0", "--cluster-bind", "127.0.0.1:0"],
            settings,
        )
        ready = self.wait_until(lambda: re.search(rf"\bready\b.*?\b{self.listener}=(\S+)", self.log.read_text()))
        self.addr = ready.group(1)

    def start_member(self, name, joins, binds, settings, wrapper=()):
        """Starts a cluster member. `binds` are its MQTT, admin and cluster addresses; `joins` are all cluster addresses."""
        flags = [f"--{kind}-bind={address}" for kind, address in zip(("mqtt", "admin", "cluster"), binds)]
        flags += [f"--join={address}" for address in joins] + [f"--bootstrap-expect={len(joins)}", f"--node-name={name}"]
        self.spawn([*wrapper, self.program, "serve", "--data-dir", self.directory / "data", *flags], settings)
        self.addr, self.admin = binds[:2]

    def is_ready(self):
        return self.ask("/readyz") is not None

    def ask(self, path):
        """The body of a successful response from the admin port, or None."""
        with contextlib.suppress(OSError), urllib.request.urlopen(f"http://{self.admin}{path}", timeout=2) as answer:
            return answer.read().decode()
        return None

    def ctl(self, *arguments: str) -> None:
        done = subprocess.run([self.program, "ctl", "--url", f"http://{self.admin}", *arguments],
                              stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False)
        if done.returncode:
            raise CannotMeasure(done.stderr)

    def cpu_s(self):
        return cpu_s(self.pid)

    def written_bytes(self):
        """Bytes that the process has written to disk, as counted by the kernel."""
        return int(re.search(r"^write_bytes: (\d+)", Path(f"/proc/{self.pid}/io").read_text(), re.MULTILINE).group(1))

    def disk_mib(self):
        usage = subprocess.run(["du", "--summarize", "--block-size=1M", self.directory], check=False, capture_output=True, text=True)
        return int(usage.stdout.split()[0])

    def metric(self, name, labels=""):
        """The sum of all series of this name whose labels contain the given text."""
        series = re.findall(rf"^{name}(\{{.*\}})? (\S+)$", self.ask("/metrics") or "", re.MULTILINE)
        return sum(float(value) for theirs, value in series if labels in theirs)

    def kill(self):
        self.process.kill()
        self.process.wait()

    def start_again(self):
        self.spawn(self.process.args, self.settings)

    def spawn(self, command, settings=None):
        """The broker leads a process group of its own, so that `stop` reaches its children."""
        self.settings = settings
        if self.cores:
            command = ["taskset", "--cpu-list", ",".join(map(str, sorted(os.sched_getaffinity(0))[:self.cores])), *command]
        with self.log.open("w") as log:
            self.process = subprocess.Popen(
                [str(part) for part in command], stdin=subprocess.DEVNULL, stdout=log, stderr=log, cwd=self.directory,
                env=os.environ | {name: str(value) for name, value in (settings or {}).items()}, start_new_session=True,
            )

    def over(self):
        """How `flotte bench` reaches the listener."""
        return {"mqtt": [], "ws": ["--ws"], "mqtts": ["--cafile", str(self.directory / "ca.pem")]}[self.listener]

    def wait_until(self, condition, seconds=START_S, pause_s=0.02):
        deadline = time.monotonic() + seconds
        while time.monotonic() < deadline:
            if self.process.poll() is not None:
                raise CannotMeasure(f"{self.program} ended with {self.process.returncode}:\n{self.log_tail()}")
            if result := condition():
                return result
            time.sleep(pause_s)
        raise CannotMeasure(f"{self.program} was not ready after {seconds} s:\n{self.log_tail()}")

    def log_tail(self):
        return "".join(self.log.read_text(errors="replace").splitlines(keepends=True)[-20:])

    def resident_mib(self, field="VmRSS"):
        for line in Path(f"/proc/{self.pid}/status").read_text().splitlines():
            if line.startswith(f"{field}:"):
                return int(line.split()[1]) / 1024
        raise CannotMeasure(f"{self.program} is gone:\n{self.log_tail()}")

    def stop(self):
        if self.process is None:
            return
        if self.process.poll() is None:
            self.process.send_signal(signal.SIGTERM)
            with contextlib.suppress(subprocess.TimeoutExpired):
                self.process.wait(STOP_S)
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self.pid, signal.SIGKILL)
        self.process.wait()


def three(program, settings=None):
    return cluster(program, 3, settings)


@contextlib.contextmanager
def cluster(program, nodes, settings=None, *, wrapper=(), addresses=None, advertised=None):
    """A cluster whose nodes are all ready.

    `wrapper` is a command that runs each node. `addresses` are all MQTT addresses, then all admin ones, then all cluster ones.
    With `advertised`, the nodes reach each other at these addresses instead.
    """
    with contextlib.ExitStack() as stack:
        addresses = addresses or free_addresses(3 * nodes)
        members = []
        for place in range(nodes):
            directory = stack.enter_context(tempfile.TemporaryDirectory(prefix="flotte-bench-"))
            member = Broker(program, directory)
            stack.callback(member.stop)
            own = (settings or {}) | ({"FLOTTE_CLUSTER__ADVERTISE": advertised[place]} if advertised else {})
            member.start_member(f"n{place + 1}", advertised or addresses[2 * nodes:], addresses[place::nodes], own, wrapper)
            members.append(member)
        for member in members:
            member.wait_until(member.is_ready)
        yield members
        # One node after the other would wait for a quorum at the end.
        for member in members:
            member.kill()


@contextlib.contextmanager
def joined(founders: list[Broker], count: int, settings: dict[str, str]) -> Iterator[list[Broker]]:
    """The founders, and this many nodes that have joined them."""
    joins = [one["address"] for one in json.loads(founders[0].ask("/api/v1/status"))["nodes"]]
    with contextlib.ExitStack() as stack:
        members, addresses = list(founders), free_addresses(3 * count)
        for place in range(count):
            member = Broker(founders[0].program, stack.enter_context(tempfile.TemporaryDirectory(prefix="flotte-bench-")))
            stack.callback(member.stop)
            member.start_member(f"n{len(members) + 1}", joins, addresses[place::count], settings)
            member.wait_until(member.is_ready)
            members.append(member)
        yield members
        for member in members:
            member.kill()


@contextlib.contextmanager
def three_with_tls(program):
    """Like `three`, with mutual TLS between the nodes."""
    with tempfile.TemporaryDirectory(prefix="flotte-bench-") as certs:
        subprocess.run([program, "config", "dev-certs", certs], check=True, capture_output=True)
        keys = {"CERT": f"{certs}/node.pem", "KEY": f"{certs}/node.key", "CA": f"{certs}/ca.pem", "NAMES": "flotte-node"}
        with three(program, {f"FLOTTE_CLUSTER__TLS__{key}": value for key, value in keys.items()}) as members:
            yield members


def cpu_s(pid: int) -> float:
    fields = Path(f"/proc/{pid}/stat").read_text().rsplit(")", 1)[1].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def free_addresses(count):
    """Picks ports below the ephemeral range, so that no outgoing connection takes one before the node listens."""
    found = set()
    while len(found) < count:
        port = random.randrange(12_000, 32_000)
        with contextlib.suppress(OSError), socket.create_server(("127.0.0.1", port)):
            found.add(f"127.0.0.1:{port}")
    return list(found)


def accepts_clients(address, login):
    with contextlib.suppress(OSError), contextlib.closing(Client(address, "probe", durable=False, login=login)):
        return True
    return False


@contextlib.contextmanager
def fresh(program, listener="mqtt", cores=None):
    """Starts a broker with only this listener, on this many cores. Peers have plain TCP only."""
    with tempfile.TemporaryDirectory(prefix="flotte-bench-") as directory:
        if listener == "mqtts":
            subprocess.run([program, "config", "dev-certs", directory], check=True, capture_output=True)
        with Broker(program, directory, listener, cores) as broker:
            yield broker
