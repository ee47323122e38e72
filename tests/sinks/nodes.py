"""Three nodes, and what an operator and devices do with their sinks."""

import collections
import contextlib
import json
import re
import urllib.request
from pathlib import Path

import node_logs
from client import Client
from far_ends import PASSWORD
from live_cluster import PATIENCE_S, Failed, start_cluster, wait_for

GUIDE = Path(__file__).resolve().parents[2] / "deploy/docs/guide"
CONFIG = """
sinks.secrets_dir = "secrets"
# Above the default: the load of other tests must not make a node lose its lease.
cluster.node_down_after_ms = 6000
"""
DEVICES = [f"pump-{number}" for number in range(12)]


def equal(found, expected):
    assert found == expected, f"{found!r:.2000}, not {expected!r:.2000}"


def until(read, expected):
    wait_for(lambda: [] if (found := read()) == expected else [f"{found!r:.2000}, not {expected!r:.2000}"])


def examples(language):
    """The blocks of the guide in this language."""
    return re.findall(rf"```{language}\n(.*?)```", (GUIDE / "sinks.md").read_text(encoding="utf-8"), re.DOTALL)


def is_ready(node):
    with contextlib.suppress(OSError), urllib.request.urlopen(f"http://{node['admin']}/readyz", timeout=PATIENCE_S):
        return True
    return False


class Nodes:
    def __init__(self, processes, flotte):
        self.processes, self.flotte, self.secrets = processes, flotte, processes.directory / "secrets"
        processes.run(flotte, "config", "dev-certs", "other")
        (processes.directory / "other/ca.pem").rename(self.secrets / "other-ca.pem")
        (self.secrets / "password").write_text(PASSWORD + "\n")
        (self.secrets / "wrong").write_text("wrong\n")
        (processes.directory / "flotte.toml").write_text(CONFIG)
        self.alive = list(start_cluster(processes, flotte, "node", 3).values())
        until(lambda: all(map(is_ready, self.alive)), True)

    def ctl(self, *words, text=""):
        return json.loads(self.processes.run(self.flotte, "ctl", "--json", f"--url=http://{self.alive[-1]['admin']}", *words, text=text))

    def await_leaders(self):
        """The first node leads all groups at first. A lane whose leader changes may repeat what it has sent ahead."""
        def spread():
            led = collections.Counter(group["leader"] for group in self.ctl("groups")["items"])
            return len(led) == len(self.alive) and max(led.values()) - min(led.values()) <= 1

        until(spread, True)

    def kill_first(self):
        self.processes.kill("node-0")
        del self.alive[0]

    @contextlib.contextmanager
    def killed(self, index):
        """The node returns with its addresses."""
        name, node = f"node-{index}", self.alive[index]
        self.processes.kill(name)
        node_logs.collect(self.processes.directory / f"{name}.log")
        try:
            yield
        finally:
            command = [word for word in self.processes.running[name].args if "-bind=" not in word]
            self.processes.start(name, *command, *(f"--{port}-bind={node[port]}" for port in ("mqtt", "cluster", "admin")))
            until(lambda: is_ready(node), True)

    @contextlib.contextmanager
    def sink(self, name, **settings):
        """A sink for the topics below its name."""
        sink = Sink(self, name)
        sink.set(topics=[f"{name}/#"], **settings)
        try:
            yield sink
        finally:
            sink.ctl("remove")


class Sink:
    def __init__(self, nodes, name):
        self.nodes, self.name = nodes, name

    def ctl(self, verb):
        return self.nodes.ctl("sinks", verb, self.name)

    def set(self, **settings):
        self.nodes.ctl("sinks", "set", self.name, "--file=-", text=json.dumps(settings))

    def publish(self, payloads, devices=DEVICES[:1]):
        """Each device sends all payloads. The devices are spread over the nodes."""
        for place, device in enumerate(devices):
            with contextlib.closing(Client(self.nodes.alive[place % len(self.nodes.alive)]["mqtt"], device, durable=False)) as client:
                for payload in payloads:
                    client.publish(f"{self.name}/{device}", payload if isinstance(payload, bytes) else str(payload).encode())

    def burst(self, device, messages):
        """One device sends pairs of a topic and a payload, and waits for no PUBACK in between."""
        with contextlib.closing(Client(self.nodes.alive[0]["mqtt"], device, durable=False)) as client:
            client.publish_all(messages)

    def becomes(self, condition):
        wait_for(lambda: [] if condition(state := self.ctl("show")) else [str(state)])

    def drains(self, dead=0, delivered=None):
        """Without a number, at least one message must be delivered."""
        self.becomes(lambda sink: (sink["state"], sink["queue"]["messages"], sink["dead"]) == ("up", 0, dead)
                     and (sink["delivered"] if delivered is None else sink["delivered"] == delivered))

    def test(self):
        """The answer of a test as text, also if it fails."""
        try:
            return str(self.ctl("test"))
        except Failed as error:
            return str(error).partition("): ")[2]

    def names(self, cause):
        """The test and the state both name the cause, and a message waits."""
        assert cause in (answer := self.test()).lower(), f"the test does not name {cause}: {answer}"
        self.publish(["waits"])
        self.becomes(lambda sink: sink["state"] == "down" and cause in sink["error"].lower() and sink["queue"]["messages"])
