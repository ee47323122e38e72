"""The MQTT-SN gateway with mqtt-sn-12 and scapy, and with paho at the other end. Each group of steps has a single node of its own.

Discovery and IPv6 run between two network namespaces, so no broadcast reaches a network of this machine."""

import contextlib
import ipaddress
import os
import pathlib
import socket
import struct
import subprocess
import sys
import tempfile
import time
import urllib.request

import namespaces
import node_logs
from clients.base import Filter, Session
from clients.paho_client import PahoClient
from cluster import START_SECONDS, Node, free_ports
from harness import WAIT_SECONDS, Failure, Pool, eventually, expect, name_of, topic_of

if PACKAGES := os.environ.get("INTEROP_MQTT_SN_PACKAGES"):
    sys.path.append(PACKAGES)
    from clients.mqtt_sn_clients import PREDEFINED, QOS_MINUS_ONE, SHORT, Device, Library

# The predefined ids. Their two bytes differ, so that a wrong byte order shows.
UP, DOWN, UNCONNECTED = 0x0102, 0x0103, 0x0104
TOPICS = {UP: "fixed/up", DOWN: "fixed/down", UNCONNECTED: "fixed/unconnected"}
# 248 bytes are the largest payload with a length field of one byte.
PAYLOADS = [(bytes(range(256)) * 200)[:size] for size in (0, 248, 249, 50_000)]
GATEWAY_ID = 7
# In the namespaces every port is free.
GATEWAY_PORT = 1884
NAMESPACE_PORTS = (7883, 8080, 1883, GATEWAY_PORT)
AT_INTERFACE = f'sn.interface = "{namespaces.INTERFACE}"'
# What it is, `bind` and `sn.broadcast`.
NETWORKS = [
    ("IPv4 broadcast", "0.0.0.0", "192.0.2.255"),
    ("IPv4 multicast", "0.0.0.0", "239.1.2.3"),
    ("IPv6 multicast", "::", "ff02::1234"),
    ("IPv4 broadcast at [::]", "::", "255.255.255.255"),
]


def run_steps(table, cluster):
    if not PACKAGES:
        table.skip("no mqtt-sn-12 and scapy from PyPI")
        return
    table.check("mqtt-sn: a gateway on loopback starts and outlives its clients", run_on_loopback, table, cluster.flotte)
    if reason := namespaces.missing():
        table.skip(f"{reason}, so no MQTT-SN discovery and IPv6")
        return
    for what, bind, broadcast in NETWORKS:
        table.check(f"scapy: finds the gateway by {what}, and uses it", discovers, cluster.flotte, bind, broadcast)
    steps = {
        "scapy: with sn.interface, IPv4 multicast needs no route": multicasts_without_route,
        "mqtt-sn: without a route for multicast, the error names sn.interface": asks_for_interface,
        "scapy: IPv6 multicast uses sn.interface, although its route points elsewhere": multicasts_against_route,
        "scapy: ADVERTISE comes soon after a missing route was added": advertises_after_route,
    }
    for name, step in steps.items():
        table.check(name, run_without_route, step, cluster.flotte)


def run_on_loopback(table, flotte):
    steps = {
        # These two wait for timers of the gateway. The others run meanwhile.
        "scapy: PINGREQ keeps a client alive, and silence does not": keeps_alive,
        "mqtt-sn-12: the will of a client that sleeps for too long": oversleeps,
        "mqtt-sn-12: publishes with each kind of topic id, QoS 0 to 2": library_publishes,
        "mqtt-sn-12: publishes with QoS -1": library_publishes_unconnected,
        "mqtt-sn-12: subscribes and unsubscribes with each kind of topic id": library_subscribes,
        "mqtt-sn-12: both forms of the length, in both directions": library_sizes,
        "scapy: receives by a wildcard, QoS 0 to 2 and retained": receives,
        "scapy: sleeps, and fetches its messages at another port": sleeps,
        "scapy: finds its session and its topic ids again": resumes,
    }
    with Gateway(flotte, "127.0.0.1", free_ports(4)) as gateway, Pool(3) as pool:
        for taken in [pool.submit(table.check, name, step, gateway) for name, step in steps.items()]:
            taken.result()
        gateway.expect_running()


def library_publishes(gateway):
    topic = topic_of("sn")
    with gateway.paho(topic, "up", TOPICS[UP]) as paho, Library(gateway.address) as client:
        client.send_connect()
        for qos in range(3):
            client.send_publish(topic, b"registered", qos)
            expect_latest(paho, 3 * qos + 1, topic, b"registered", qos)
            client.send_publish("up", b"short", qos)
            expect_latest(paho, 3 * qos + 2, "up", b"short", qos)
            client.send_publish_predefined(UP, b"predefined", qos)
            expect_latest(paho, 3 * qos + 3, TOPICS[UP], b"predefined", qos)
        client.send_publish(topic, b"kept", 1, retain=True)
        client.send_disconnect()
    with gateway.paho(topic) as late:
        expect(expect_latest(late, 1, topic, b"kept", 1).retain, "the message is not marked as retained")


def library_publishes_unconnected(gateway):
    with gateway.paho("m1", TOPICS[UNCONNECTED]) as paho, Library(gateway.address) as client:
        client.send_publish("m1", b"short", -1)
        expect_latest(paho, 1, "m1", b"short", 0)
        client.send_publish_predefined(UNCONNECTED, b"predefined", -1)
        expect_latest(paho, 2, TOPICS[UNCONNECTED], b"predefined", 0)


def library_subscribes(gateway):
    named, branch, last = topic_of("sn"), topic_of("sn"), topic_of("sn")
    topics = [named, f"{branch}/leaf", "dn", TOPICS[DOWN]]
    with gateway.paho() as paho, Library(gateway.address) as client:
        client.send_connect()
        for topic in (named, f"{branch}/+", "dn", last):
            client.send_subscribe(topic, 0, client)
        client.send_subscribe_predefined(DOWN, 0, client)
        for topic in topics:
            paho.publish(topic, topic, 1)
            message = client.next_message()
            # The library knows the names of registered ids only.
            known = message.topic_name or {DOWN: TOPICS[DOWN], int.from_bytes(b"dn", "big"): "dn"}.get(message.topic_id)
            expect((known, message.payload) == (topic, topic.encode()), f"{topic} arrives as {message}")
        for topic in (named, f"{branch}/+", "dn"):
            client.send_unsubscribe(topic)
        client.send_unsubscribe_predefined(DOWN)
        for topic in (*topics, last):
            paho.publish(topic, topic, 1)
        message = client.next_message()
        expect(message.topic_name == last, f"after UNSUBACK arrives {message}")
        client.send_disconnect()


def library_sizes(gateway):
    up, down = topic_of("sn"), topic_of("sn")
    with gateway.paho(up) as paho, Library(gateway.address) as client:
        client.send_connect()
        client.send_subscribe(down, 0, client)
        for count, payload in enumerate(PAYLOADS, 1):
            client.send_publish(up, payload, 1)
            expect_latest(paho, count, up, payload, 1)
            paho.publish(down, payload, 1)
            expect(client.next_message().payload == payload, f"a payload of {len(payload)} bytes has changed")
        client.send_disconnect()


def oversleeps(gateway):
    will = topic_of("sn")
    with gateway.paho(will) as paho, Library(gateway.address) as client:
        client.set_will(will, "gone", 1, True)
        # Longer than the test waits: only the duration of the sleep can end the connection.
        client.set_keep_alive(600)
        client.send_connect()
        began = time.monotonic()
        client.send_disconnect(1)
        expect_latest(paho, 1, will, b"gone", 1)
        expect(time.monotonic() - began >= 1, "the will has come during the sleep")
    with gateway.paho(will) as late:
        expect(expect_latest(late, 1, will, b"gone", 1).retain, "the will is not marked as retained")


def keeps_alive(gateway):
    will = topic_of("sn")
    left, alive, silent = (Device(gateway.address) for _ in range(3))
    with left, alive, silent, gateway.paho(will) as paho:
        # The wills of the first two would be due before that of the third.
        for device in (left, alive, silent):
            device.connect(keep_alive_s=6, will=will)
            # The gateway would probe a client that says nothing after its CONNACK.
            device.ping()
            if device is left:
                device.disconnect()
        eventually("a will", lambda: alive.ping() or paho.messages.items())
        expect_latest(paho, 1, will, silent.id.encode(), 1)
        alive.ping()
        silent.send("PingReq")
        silent.receive("Disconnect")


def receives(gateway):
    branch = topic_of("sn")
    with gateway.paho() as paho, Device(gateway.address) as device:
        paho.publish(f"{branch}/kept", "kept", 1, retain=True)
        device.connect()
        expect(device.subscribe(2, topic_name=f"{branch}/#") == 0, "a wildcard has got a topic id")
        device.take_publish(1, tid=device.take_register(f"{branch}/kept"), retain=1, data=b"kept")
        topic_id = None
        for qos in range(3):
            paho.publish(f"{branch}/live", "live", qos)
            topic_id = topic_id or device.take_register(f"{branch}/live")
            device.take_publish(qos, tid=topic_id, tid_type=0, retain=0, dup=0, data=b"live")
        device.subscribe(2, tid_type=SHORT, short_topic="rx")
        paho.publish("rx", "short", 2)
        device.take_publish(2, tid=int.from_bytes(b"rx", "big"), tid_type=SHORT, data=b"short")
        device.disconnect()


def sleeps(gateway):
    topic = topic_of("sn")
    with gateway.paho() as paho, Device(gateway.address) as device, Device(gateway.address, device.id) as woken:
        device.connect()
        topic_id = device.subscribe(2, topic_name=topic)
        device.disconnect(sleep_s=60)
        for qos in range(3):
            paho.publish(topic, str(qos), qos)
        woken.send("PingReq", client_id=device.id)
        for qos in range(3):
            woken.take_publish(qos, tid=topic_id, dup=0, data=str(qos).encode())
        woken.receive("PingResp")
        paho.publish(topic, "asleep again", 1)
        woken.connect(clean=False)
        woken.take_publish(1, tid=topic_id, dup=0, data=b"asleep again")
        woken.disconnect()


def resumes(gateway):
    topic = topic_of("sn")
    with gateway.paho(f"{topic}/up") as paho, Device(gateway.address) as device:
        device.connect(clean=False)
        device.subscribe(1, topic_name=topic)
        device.send("Register", mid=8, topic_name=f"{topic}/up")
        former_id = device.receive("Regack", mid=8, return_code=0).tid
        device.disconnect()
        device.connect(clean=False)
        device.send("Publish", qos=1, tid=former_id, mid=9, data="kept")
        device.receive("Puback", tid=former_id, mid=9, return_code=0)
        expect_latest(paho, 1, f"{topic}/up", b"kept", 1)
        device.disconnect()
        paho.publish(topic, "queued", 1)
        device.connect(clean=False)
        device.take_publish(1, tid=device.take_register(topic), data=b"queued")
        device.disconnect()


def discovers(flotte, bind, broadcast):
    settings = [
        f'sn.broadcast = "{with_port(broadcast, GATEWAY_PORT)}"',
        f"sn.gateway_id = {GATEWAY_ID}",
        "sn.advertise_interval_s = 1",
        'sn.users = [{ network = "192.0.2.2", user = "v4" }, { network = "2001:db8::2", user = "v6" },',
        '  { network = "fe80::2", user = "v6" }]',
    ]
    with contextlib.ExitStack() as stack:
        server, sensor = stack.enter_context(namespaces.Host()), stack.enter_context(namespaces.Host())
        namespaces.link(server, sensor)
        hearer, searcher, stranger = sensor.call(discovery_devices, stack, broadcast)
        gateway = server.call(stack.enter_context, Gateway(flotte, bind, NAMESPACE_PORTS, settings))

        hearer.receive("Advertise", gw_id=GATEWAY_ID, duration=1)
        found = hearer.source
        searcher.send("SearchGW", radius=1)
        hearer.receive("GwInfo", ignoring=("Advertise", "SearchGW"), gw_id=GATEWAY_ID, gw_addr=b"")
        stranger.send("SearchGW", radius=1)
        stranger.receive("GwInfo", gw_id=GATEWAY_ID, gw_addr=b"")
        expect(hearer.source == stranger.source == found, f"the gateway is at {found}, {hearer.source} and {stranger.source}")

        paho = stack.enter_context(server.call(gateway.paho, TOPICS[UP], TOPICS[UNCONNECTED]))
        addresses = [found, ("2001:db8::1", GATEWAY_PORT)] if bind == "::" else [found]
        for place, address in enumerate(addresses):
            device = stack.enter_context(sensor.call(Device, address))
            device.send("Publish", qos=QOS_MINUS_ONE, tid_type=PREDEFINED, tid=UNCONNECTED, data=device.id)
            expect_latest(paho, 2 * place + 1, TOPICS[UNCONNECTED], device.id.encode(), 0)
            device.connect()
            device.send("Publish", qos=1, tid_type=PREDEFINED, tid=UP, mid=9, data=device.id)
            device.receive("Puback", tid=UP, mid=9, return_code=0)
            expect_latest(paho, 2 * place + 2, TOPICS[UP], device.id.encode(), 1)
            listed = server.call(gateway.node.client, device.id)
            expect(listed and listed["username"] == ("v6" if ":" in address[0] else "v4"), f"a client of {address} is {listed}")


def run_without_route(step, flotte):
    """Runs a step between two hosts. That of the gateway has no default route."""
    with contextlib.ExitStack() as stack:
        server, sensor = stack.enter_context(namespaces.Host()), stack.enter_context(namespaces.Host())
        namespaces.link(server, sensor)
        server.ip("route del default")

        def start(broadcast, *settings):
            """Returns a gateway, and the devices that were there before it. It advertises only once within a step."""
            devices = sensor.call(discovery_devices, stack, broadcast)
            settings = [f'sn.broadcast = "{with_port(broadcast, GATEWAY_PORT)}"', f"sn.gateway_id = {GATEWAY_ID}", *settings]
            gateway = Gateway(flotte, "::" if ":" in broadcast else "0.0.0.0", NAMESPACE_PORTS, settings)
            return server.call(stack.enter_context, gateway), devices

        step(server, start)


def multicasts_without_route(_server, start):
    _, devices = start("239.1.2.3", AT_INTERFACE)
    expect_discovery(*devices)


def asks_for_interface(_server, start):
    try:
        start("239.1.2.3")
    except Failure as failure:
        wanted = f"without a route to 239.1.2.3:{GATEWAY_PORT}, `sn.broadcast` needs `sn.interface`"
        expect(wanted in str(failure), f"the error does not name sn.interface: {failure}")
    else:
        raise Failure("the node has started")


def multicasts_against_route(server, start):
    server.ip("link add other up type veth peer name other-end")
    server.ip("link set other-end up")
    # The kernel looks at the table "local" first. There, each interface has a route to ff00::/8.
    server.ip("-6 route add multicast ff05::/16 dev other table local")
    expect(" dev other " in server.ip("-6 route get ff05::1234"), "the route does not point elsewhere")
    _, devices = start("ff05::1234", AT_INTERFACE)
    expect_discovery(*devices)


def advertises_after_route(server, start):
    gateway, (hearer, _, _) = start("255.255.255.255")
    eventually("an ADVERTISE that was not sent", lambda: 'reason="unsent"' in server.call(gateway.metrics))
    server.ip(f"route add default dev {namespaces.INTERFACE}")
    hearer.receive("Advertise", gw_id=GATEWAY_ID, duration=900)
    eventually("a warning about ADVERTISE", lambda: "ADVERTISE cannot be sent" in gateway.log())


def expect_discovery(hearer, _searcher, stranger):
    """The gateway sends to the group, and hears it."""
    hearer.receive("Advertise", gw_id=GATEWAY_ID)
    stranger.send("SearchGW", radius=1)
    stranger.receive("GwInfo", gw_id=GATEWAY_ID)


def discovery_devices(stack, broadcast):
    """Three devices: one that hears only broadcasts, one at the port of the clients, and one at another port."""
    group, index = ipaddress.ip_address(broadcast), socket.if_nametoindex(namespaces.INTERFACE)
    scope = (0, index) if group.version == 6 else ()
    hearer, searcher, stranger = devices = [stack.enter_context(Device((broadcast, GATEWAY_PORT, *scope))) for _ in range(3)]
    for device in devices:
        device.socket.setsockopt(socket.SOL_SOCKET, socket.SO_BROADCAST, 1)
    hearer.socket.bind(hearer.gateway)
    searcher.socket.bind(("fe80::2" if scope else "192.0.2.2", GATEWAY_PORT, *scope))
    if scope:
        hearer.socket.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_JOIN_GROUP, group.packed + struct.pack("I", index))
    elif group.is_multicast:
        hearer.socket.setsockopt(socket.IPPROTO_IP, socket.IP_ADD_MEMBERSHIP, group.packed + bytes(4))
    return hearer, searcher, stranger


def expect_latest(paho, count, topic, payload, qos):
    """Waits until paho has exactly `count` messages, and returns the last."""
    messages = paho.messages.wait(count, f"a message of {topic}")
    got = [(message.topic, message.payload, message.qos) for message in messages[count - 1 :]]
    expect(got == [(topic, payload, qos)], f"expected {topic} at QoS {qos}, got {got!s:.300}")
    return messages[-1]


def with_port(host, port):
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


class Gateway(contextlib.ExitStack):
    """A single node with a gateway. It runs in the network namespace of the thread that enters it."""

    def __init__(self, flotte, bind, ports, settings=()):
        super().__init__()
        *self._ports, port = ports
        self._flotte, self._settings, self.address = flotte, settings, (bind, port)
        self.node = None

    def __enter__(self):
        workdir = pathlib.Path(self.enter_context(tempfile.TemporaryDirectory(prefix="flotte-mqtt-sn.")))
        self.node = Node("gateway", workdir, self._ports)
        try:
            self._start(workdir / "flotte.toml")
        except BaseException:
            self.close()
            raise
        return self

    def paho(self, *topics):
        """An MQTT client that has subscribed to these topics."""
        filters = tuple(Filter(topic, 2) for topic in topics)
        return PahoClient("5.0", "tcp", None).open(Session(name_of("paho"), (self.node.address("tcp"),), filters))

    def log(self):
        return self.node.log.read_text(encoding="utf-8", errors="replace")

    def metrics(self):
        with urllib.request.urlopen(f"http://127.0.0.1:{self.node.admin}/metrics", timeout=WAIT_SECONDS) as answer:
            return answer.read().decode()

    def expect_running(self):
        if (code := self.node.process.poll()) is not None:
            raise Failure(f"the node has ended with {code}: {self.log()[-2_000:]}")

    def _start(self, config):
        config.write_text(self._configuration(), encoding="utf-8")
        environment = node_logs.environment()
        with open(self.node.log, "wb") as log:
            command = [self._flotte, "serve", "--config", config]
            self.node.process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, env=environment)
        self.callback(node_logs.collect, self.node.log)
        self.callback(self.node.process.wait)
        self.callback(self.node.process.kill)
        eventually("the gateway is ready", lambda: self.expect_running() or self.node.is_ready(), START_SECONDS)
        # An earlier exit raises a failure, which one step expects.
        self.callback(node_logs.stop, f"the gateway at {with_port(*self.address)}", self.node.process)

    def _configuration(self):
        node = self.node
        topics = ", ".join(f'{{ id = {number}, topic = "{topic}" }}' for number, topic in TOPICS.items())
        lines = [
            f'[node]\nname = "{node.name}"\ndata_dir = "{node.workdir / "data"}"',
            f'[cluster]\nbind = "127.0.0.1:{node.cluster}"',
            f'[admin]\nbind = "127.0.0.1:{node.admin}"',
            "[auth]\nallow_anonymous = true",
            f'[[listener]]\nname = "mqtt"\nprotocol = "mqtt"\nbind = "127.0.0.1:{node.address("tcp").port}"',
            f'[[listener]]\nname = "sn"\nprotocol = "mqtt-sn"\nbind = "{with_port(*self.address)}"',
            f"sn.topics = [{topics}]",
            'sn.qos_minus_one = ["127.0.0.1", "192.0.2.2", "2001:db8::2", "fe80::2"]',
            *self._settings,
        ]
        return "\n".join(lines) + "\n"
