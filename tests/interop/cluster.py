"""Three nodes with every kind of listener, and the relay that cuts a client off."""

import dataclasses
import json
import pathlib
import random
import signal
import socket
import subprocess
import tempfile
import threading
import urllib.error
import urllib.parse
import urllib.request

import node_logs
from certificates import Certificates
from harness import WAIT_SECONDS, Failure, eventually, expect

NODES = 3
# Debug builds on busy machines are slow.
START_SECONDS = 60
STOP_SECONDS = 30
# Above the default: the clients' own load must not make a node lose its lease.
DOWN_AFTER_MS = 8_000
# Below the ephemeral range, so that no client takes the port of a node that is restarting.
PORTS = range(28_000, 30_000)
# The listener's protocol for each transport of a client.
PROTOCOLS = {"tcp": "mqtt", "tls": "mqtts", "ws": "ws", "wss": "wss", "unix": "unix"}
WS_PATH = "/mqtt"


@dataclasses.dataclass(frozen=True)
class Address:
    """Where a client connects: a port of this machine, or the path of a unix socket."""

    transport: str
    port: int = 0
    path: str = ""
    host: str = "127.0.0.1"

    def connect(self):
        """A plain connection, without TLS."""
        if self.transport == "unix":
            made = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
            made.connect(self.path)
            return made
        return socket.create_connection((self.host, self.port), timeout=WAIT_SECONDS)


class Node:
    """One node: its files, its addresses, and its latest process."""

    def __init__(self, name, workdir, ports):
        self.name, self.workdir = name, workdir
        self.cluster, self.admin, *rest = ports
        self._ports = dict(zip(PROTOCOLS, rest))
        self.process = None

    def address(self, transport):
        if transport == "unix":
            return Address("unix", path=str(self.workdir / f"{self.name}.sock"))
        return Address(transport, port=self._ports[transport])

    @property
    def log(self):
        return self.workdir / f"{self.name}.log"

    def get(self, path):
        """The response of the admin API, or None if the resource is not found."""
        try:
            with urllib.request.urlopen(f"http://127.0.0.1:{self.admin}{path}", timeout=WAIT_SECONDS) as answer:
                return json.load(answer)
        except urllib.error.HTTPError as error:
            # 504: none of the responding nodes knows the resource.
            if error.code in (404, 504):
                return None
            raise

    def client(self, client_id):
        """The client, if its session is at this node. The API also returns the clients of other nodes."""
        found = self.get(f"/api/v1/clients/{urllib.parse.quote(client_id, safe='')}")
        return found if found and found["node"] == self.name else None

    def is_ready(self):
        try:
            self.get("/readyz")
        except (OSError, ValueError):
            return False
        return True

    def state_of(self, other):
        members = self.get("/api/v1/nodes")["items"]
        return next((member["state"] for member in members if member["name"] == other.name), None)


class Cluster:
    """Three nodes of one cluster, with these listeners each; a context manager that leaves nothing behind."""

    def __init__(self, flotte, transports):
        self.flotte, self.transports = flotte, transports
        self._workdir = tempfile.TemporaryDirectory(prefix="flotte-interop.")
        self.workdir = pathlib.Path(self._workdir.name)
        self.certificates = Certificates(self.workdir / "certificates")
        ports = free_ports(NODES * (2 + len(PROTOCOLS)))
        each = len(ports) // NODES
        self.nodes = [Node(f"n{place + 1}", self.workdir, ports[place * each :][:each]) for place in range(NODES)]

    def __enter__(self):
        try:
            for node in self.nodes:
                self._config(node).write_text(self._configuration(node), encoding="utf-8")
                self._start(node)
            for node in self.nodes:
                self._wait_ready(node)
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_):
        for node in self.nodes:
            if node.process:
                node_logs.stop(node.name, node.process)
                node.process.wait()
        # The steps with bridges and with `flotte dev` have their logs here, too.
        for log in (*self.workdir.glob("*.log"), *self.workdir.glob("dev/*.log")):
            node_logs.collect(log)
        self._workdir.cleanup()

    def kill(self, node, killed):
        """Sends SIGKILL, calls `killed` at once, and returns when the other nodes have noticed."""
        node_logs.stop(node.name, node.process)
        node.process.wait()
        killed()
        for other in self.nodes:
            if other is not node:
                eventually(f"{other.name} sees that {node.name} is down", lambda: other.state_of(node) == "down")

    def restart(self, node):
        self._start(node)
        self._wait_ready(node)
        for other in self.nodes:
            eventually(f"{other.name} sees that {node.name} is up", lambda: other.state_of(node) == "up")

    def stop(self):
        """Sends SIGTERM to all nodes and expects exit code 0."""
        for node in self.nodes:
            node_logs.stop(node.name, node.process, signal.SIGTERM)
        codes = [node.process.wait(STOP_SECONDS) for node in self.nodes]
        expect(codes == [0] * NODES, f"exit codes {codes}")

    def logs(self, lines):
        """The end of each node's log."""
        for node in self.nodes:
            if node.log.exists():
                text = node.log.read_text(encoding="utf-8", errors="replace").splitlines()
                # openraft's messages about an unreachable peer would hide the rest.
                yield from (f"{node.name} | {line}" for line in [line for line in text if " openraft" not in line][-lines:])

    def _config(self, node):
        return self.workdir / f"{node.name}.toml"

    def _start(self, node):
        with open(node.log, "ab") as log:
            node.process = subprocess.Popen(
                [self.flotte, "serve", "--config", self._config(node)],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=subprocess.STDOUT,
                env=node_logs.environment(),
            )

    def _wait_ready(self, node):
        def ready():
            expect(node.process.poll() is None, f"{node.name} has ended with {node.process.returncode}")
            return node.is_ready()

        eventually(f"{node.name} is ready", ready, START_SECONDS)
        for transport in self.transports:
            # A ready node must accept clients immediately, on every listener.
            try:
                node.address(transport).connect().close()
            except OSError as error:
                raise Failure(f"{node.name} reports ready, but its {transport} listener fails: {error}") from error

    def _configuration(self, node):
        peers = [f"127.0.0.1:{other.cluster}" for other in self.nodes]
        sections = [
            f'[node]\nname = "{node.name}"\ndata_dir = "{self.workdir / node.name}"',
            f'[cluster]\nbind = "127.0.0.1:{node.cluster}"\njoin = {json.dumps(peers)}\nbootstrap_expect = {NODES}'
            f"\nnode_down_after_ms = {DOWN_AFTER_MS}",
            f'[admin]\nbind = "127.0.0.1:{node.admin}"',
            "[sparkplug]\naware = true\nreplace_death_timestamp = true",
            *(self._listener(node, transport) for transport in self.transports),
        ]
        if "tls" in self.transports:
            sections.append('[auth]\nallow_anonymous = true\nchain = ["certificate"]')
        return "\n\n".join(sections) + "\n"

    def _listener(self, node, transport):
        address, protocol = node.address(transport), PROTOCOLS[transport]
        lines = ["[[listener]]", f'name = "{protocol}"', f'protocol = "{protocol}"']
        lines.append(f'bind = "{address.path or f"{address.host}:{address.port}"}"')
        if transport in ("tls", "wss"):
            wanted = {"tls": "required", "wss": "optional"}[transport]
            files = self.certificates
            lines.append(
                f'tls = {{ cert = "{files.server.cert}", key = "{files.server.key}", '
                f'client_ca = "{files.authority.cert}", client_cert = "{wanted}", identity = "cn" }}'
            )
        return "\n".join(lines)


def free_ports(count):
    """Ports that are free now for TCP and UDP, each once."""
    found = []
    for port in random.sample(PORTS, len(PORTS)):
        with socket.socket() as probe, socket.socket(type=socket.SOCK_DGRAM) as udp:
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            try:
                probe.bind(("127.0.0.1", port))
                udp.bind(("127.0.0.1", port))
            except OSError:
                continue
        found.append(port)
        if len(found) == count:
            return found
    raise Failure("no free ports")


class Relay:
    """A proxy between one client and its node. It can cut the connection, to simulate a device that loses power."""

    def __init__(self, node, transport):
        self.name, self._node, self._transport = node.name, node, transport
        self._folder = tempfile.TemporaryDirectory(prefix="flotte-relay.")
        self._lock, self._ends, self._is_cut = threading.Lock(), [], False
        if transport == "unix":
            self._path = f"{self._folder.name}/relay.sock"
            self._listener = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
            self._listener.bind(self._path)
            self._listener.listen()
        else:
            self._path = ""
            self._listener = socket.create_server(("127.0.0.1", 0))
        self._threads = []

    def address(self, transport):
        expect(transport == self._transport, "the relay is for another transport")
        if self._path:
            return Address("unix", path=self._path)
        return Address(transport, port=self._listener.getsockname()[1])

    def __enter__(self):
        self._run(self._accept)
        return self

    def __exit__(self, *_):
        self.cut()
        for thread in self._threads:
            thread.join(5)
        self._folder.cleanup()

    def cut(self):
        """Closes all connections without a DISCONNECT, and stops accepting new ones."""
        with self._lock:
            self._is_cut = True
            for end in (self._listener, *self._ends):
                try:
                    end.shutdown(socket.SHUT_RDWR)
                except OSError:
                    pass  # It has ended already.
                end.close()

    def _run(self, work, *arguments):
        thread = threading.Thread(target=work, args=arguments, daemon=True)
        self._threads.append(thread)
        thread.start()

    def _accept(self):
        while True:
            try:
                client, _ = self._listener.accept()
                server = self._node.address(self._transport).connect()
                server.settimeout(None)
            except OSError:
                return
            with self._lock:
                if self._is_cut:
                    client.close()
                    server.close()
                    return
                self._ends += [client, server]
            self._run(pump, client, server)
            self._run(pump, server, client)


def pump(source, sink):
    """Copies until either side closes, and forwards the EOF."""
    try:
        while chunk := source.recv(65_536):
            sink.sendall(chunk)
        sink.shutdown(socket.SHUT_WR)
    except OSError:
        pass  # The line is cut.
