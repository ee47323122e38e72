"""Bridges mosquitto to a node, and a node to mosquitto. Messages must cross once in each direction and stay retained."""

import contextlib
import os
import shutil
import subprocess

import node_logs
from clients.base import Filter, Session
from clients.paho_client import PahoClient
from cluster import DOWN_AFTER_MS, START_SECONDS, Address, free_ports
from harness import eventually, expect, name_of, topic_of

# mosquitto's version names. In 3.x, a bridge identifies itself by the protocol level of its CONNECT.
VERSIONS = ("mqttv31", "mqttv311", "mqttv50")


def run_steps(table, cluster):
    # Debian installs mosquitto in /usr/sbin, which only root has in its PATH.
    program = shutil.which("mosquitto", path=f"{os.environ['PATH']}:/usr/sbin")
    if not program:
        table.skip("no mosquitto (Debian package mosquitto)")
        return
    for version in VERSIONS:
        table.check(f"a bridge of mosquitto, {version}", passes_on, program, cluster, version)
        table.check(f"a bridge to mosquitto, {version}", reaches, program, cluster, version)


def passes_on(program, cluster, version):
    root, name = topic_of("bridged"), name_of("bridge")
    one, two, three = cluster.nodes
    state = f"$SYS/broker/connection/{name}/state"
    with opened(two.address("tcp"), state) as watcher, contextlib.ExitStack() as stack:
        here = stack.enter_context(opened(three.address("tcp"), f"{root}/#"))
        lines = [f"connection {name}", f"address 127.0.0.1:{one.address('tcp').port}", f"remote_clientid {name}"]
        lines += [f"bridge_protocol_version {version}", f"topic {root}/# both 1"]
        bridge = stack.enter_context(mosquitto(program, cluster, name, *lines))
        expect(watcher.texts(1, "the bridge is connected")[-1] == "1", "the bridge reports that it is disconnected")
        log = cluster.workdir / f"{name}.log"
        eventually("the bridge has subscribed", lambda: "Received SUBACK" in log.read_text(encoding="utf-8"))
        both_ways(stack, root, here, two.address("tcp"), bridge)
        stack.close()
        expect(watcher.texts(2, "the bridge is gone")[-1] == "0", "the bridge's will does not report a disconnect")


def reaches(program, cluster, version):
    root, name = topic_of("bridged"), name_of("remote")
    with contextlib.ExitStack() as stack:
        remote = stack.enter_context(mosquitto(program, cluster, name))
        keys = {"ADDRESS": f"127.0.0.1:{remote.port}", "TOPICS": f"{root}/#", "DIRECTION": "both", "VERSION": VERSIONS.index(version) + 3}
        node = stack.enter_context(lone_node(cluster, name, keys))
        log = cluster.workdir / f"{name}.log"
        eventually("the bridge has subscribed", lambda: "Sending SUBACK" in log.read_text(encoding="utf-8"), START_SECONDS)
        both_ways(stack, root, stack.enter_context(opened(node, f"{root}/#")), node, remote)


def both_ways(stack, root, here, node, bridge):
    """`here` is a subscriber at Flotte. `node` and `bridge` are the addresses of Flotte and of mosquitto."""
    there = stack.enter_context(opened(bridge, f"{root}/#"))
    here.publish(f"{root}/up", "up", 1, retain=True)
    there.publish(f"{root}/down", "down", 1, retain=True)
    for peer in (here, there):
        got = sorted(peer.texts(2, "what either side published"))
        expect(got == ["down", "up"], f"{got}")
    for address in (node, bridge):
        late = stack.enter_context(opened(address, f"{root}/#"))
        kept = sorted((message.text, message.retain) for message in late.messages.wait(2, "the retained messages"))
        expect(kept == [("down", True), ("up", True)], f"{kept}")
    # A looped copy would arrive before this last message.
    here.publish(f"{root}/up", "last", 1)
    there.texts(3, "the last message")
    here.texts(3, "its own last message")
    for peer in (here, there):
        got = sorted(message.text for message in peer.messages.items())
        expect(got == ["down", "last", "up"], f"{got}")


def opened(address, topic):
    return PahoClient("3.1.1", "tcp", None).open(Session(name_of("bridged"), (address,), (Filter(topic, 1),)))


@contextlib.contextmanager
def mosquitto(program, cluster, name, *more):
    """Runs mosquitto and yields its address. Kills it at the end, so that its will is published."""
    address = Address("tcp", port=free_ports(1)[0])
    config = cluster.workdir / f"{name}.conf"
    lines = [f"listener {address.port} {address.host}", "allow_anonymous true", "log_type all", *more]
    config.write_text("\n".join(lines) + "\n", encoding="utf-8")
    with running([program, "-c", config], cluster.workdir / f"{name}.log"):
        yield address


@contextlib.contextmanager
def lone_node(cluster, name, keys):
    """Runs a node whose bridge has these keys, and yields its address."""
    address = Address("tcp", port=free_ports(1)[0])
    environment = node_logs.environment()
    environment |= {f"FLOTTE_BRIDGE__UP__{key}": str(value) for key, value in keys.items()}
    environment["FLOTTE_CLUSTER__NODE_DOWN_AFTER_MS"] = str(DOWN_AFTER_MS)
    binds = [f"--mqtt-bind=127.0.0.1:{address.port}", "--cluster-bind=127.0.0.1:0", "--admin-bind=127.0.0.1:0"]
    command = [cluster.flotte, "serve", "--data-dir", cluster.workdir / name, *binds]
    with running(command, cluster.workdir / f"{name}-node.log", environment) as process:
        try:
            yield address
        finally:
            node_logs.stop(f"{name}-node", process)


@contextlib.contextmanager
def running(command, log_path, environment=None):
    with open(log_path, "w", encoding="utf-8") as log:
        process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, env=environment)
    try:
        yield process
    finally:
        process.kill()
        process.wait()
