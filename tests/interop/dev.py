"""Runs `flotte dev` on free ports. Killed nodes are restarted with the command that it prints."""

import json
import os
import random
import shlex
import signal
import socket
import subprocess
import urllib.error
import urllib.request

import node_logs
from cluster import DOWN_AFTER_MS, Address
from harness import WAIT_SECONDS, eventually, expect

NODES = 3
# The port offset between consecutive nodes of `flotte dev`.
PORT_STEP = 10_000
START_SECONDS = 60


class Node:
    """One node of the cluster, as a client sees it."""

    def __init__(self, name, mqtt, admin):
        self.name, self.mqtt, self.admin = name, mqtt, admin
        # The node's latest process.
        self.pid = None

    def address(self, transport):
        return Address(transport, port=self.mqtt)

    @property
    def url(self):
        return f"http://127.0.0.1:{self.admin}"

    def is_ready(self):
        try:
            with urllib.request.urlopen(f"{self.url}/readyz", timeout=2) as answer:
                return answer.status == 200
        except (urllib.error.URLError, OSError):
            return False

    def takes_clients(self):
        try:
            socket.create_connection(("127.0.0.1", self.mqtt), timeout=2).close()
        except OSError:
            return False
        return True

    def status(self):
        with urllib.request.urlopen(f"{self.url}/api/v1/status", timeout=WAIT_SECONDS) as answer:
            return json.load(answer)


class DevCluster:
    """The nodes and the console output of `flotte dev`."""

    def __init__(self, flotte, workdir):
        self.flotte = flotte
        self.workdir = workdir
        workdir.mkdir()
        mqtt, cluster, admin = free_bases(3)
        self.nodes = [
            Node(f"dev-{index + 1}", mqtt + index * PORT_STEP, admin + index * PORT_STEP) for index in range(NODES)
        ]
        self._environment = node_logs.environment()
        self._environment["FLOTTE_CLUSTER__NODE_DOWN_AFTER_MS"] = str(DOWN_AFTER_MS)
        ports = ["--mqtt-port", mqtt, "--cluster-port", cluster, "--admin-port", admin]
        self._dev = self._start("dev", [flotte, "dev", "--nodes", NODES, "--data-dir", self.workdir / "data", *ports])
        # The processes that the test has started, by name, and the names of those of `dev` that it has killed.
        self._restarted, self._killed = {}, []
        # One entry for each time a node's /readyz returned 200 before the node accepted clients.
        self.early = []

    def _start(self, name, command):
        with open(self.workdir / f"{name}.log", "ab") as log:
            return subprocess.Popen(
                [str(word) for word in command],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=subprocess.STDOUT,
                env=self._environment,
            )

    def console(self):
        return (self.workdir / "dev.log").read_text(encoding="utf-8", errors="replace")

    def wait_ready(self):
        """Waits until `dev` prints the PID of each node and all nodes are ready."""
        eventually("`flotte dev` says that its nodes are ready", self._announced, START_SECONDS)
        for node in self.nodes:
            eventually(f"{node.name} is ready", node.is_ready)

    def _announced(self):
        expect(self._dev.poll() is None, "`flotte dev` has ended")
        pids = {}
        for line in self.console().splitlines():
            words = line.split()
            if len(words) > 2 and words[-2] == "pid" and line.startswith("  dev-"):
                pids[words[0]] = int(words[-1])
        for node in self.nodes:
            node.pid = pids.get(node.name)
        return len(pids) == NODES

    def kill(self, node):
        """Sends SIGKILL and returns when the other nodes have noticed."""
        if process := self._restarted.pop(node.name, None):
            node_logs.stop(node.name, process)
            process.wait()
        else:
            os.kill(node.pid, signal.SIGKILL)
            self._killed.append(node.name)
        node.pid = None
        others = [other for other in self.nodes if other is not node]
        eventually(
            f"the others see that {node.name} is down",
            lambda: all(self.state_at(other, node) == "down" for other in others),
        )

    @staticmethod
    def state_at(observer, node):
        nodes = observer.status()["nodes"]
        return next((entry["state"] for entry in nodes if entry["name"] == node.name), None)

    def restart(self, node):
        """Uses the command line that `dev` prints when a node exits."""
        marker = "to start it again: "
        lines = [line for line in self.console().splitlines() if marker in line and f"--node-name {node.name} " in line]
        expect(lines, f"`flotte dev` does not say how to start {node.name} again")
        process = self._start(node.name, shlex.split(lines[-1].split(marker, 1)[1]))
        self._restarted[node.name] = process
        node.pid = process.pid
        eventually(f"{node.name} is ready again", node.is_ready, START_SECONDS)
        if not node.takes_clients():
            self.early.append(node.name)
            eventually(f"{node.name} accepts clients", node.takes_clients)

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.close()

    def stop(self):
        """Sends SIGINT to `dev` and SIGTERM to the restarted nodes, and expects exit code 0."""
        for name, process in self._restarted.items():
            node_logs.stop(name, process, signal.SIGTERM)
        node_logs.stop("dev", self._dev, signal.SIGINT)
        codes = [process.wait(30) for process in (self._dev, *self._restarted.values())]
        expect(codes == [0] * len(codes), f"exit codes {codes}")

    def close(self):
        """Leaves nothing behind, whatever has happened."""
        for name, process in {"dev": self._dev, **self._restarted}.items():
            node_logs.stop(name, process)
            process.wait()
        node_logs.check_dev(self.console(), self._killed)


def free_bases(count):
    """Base ports that are free for every node and stay below the ephemeral range."""
    bases = []
    while len(bases) < count:
        base = random.randrange(2_000, 12_000)
        if base not in bases and all(is_free(base + index * PORT_STEP) for index in range(NODES)):
            bases.append(base)
    return bases


def is_free(port):
    with socket.socket() as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind(("127.0.0.1", port))
        except OSError:
            return False
    return True
