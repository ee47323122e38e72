"""A sink that publishes, and requests to devices, on three nodes. The clients are in this script, and share the cores with the nodes."""

import contextlib
import json
import select
import socket
import statistics
import threading
import time
import urllib.request

import sinks
from brokers import three
from client import packet, text
from load import SETTLE_S, Figure, Side

PUBLISH_QOS0 = 0x30
OUTPUTS_PER_S, REQUESTS_PER_S = 20_000, 2_000
DEVICES = 20
CALLERS = 48
# It takes 100,000 steps for each message.
GREEDY = "{% for _ in range(999) %}{% for _ in range(999) %}{% endfor %}{% endfor %}"


def api(member, path, body=None):
    data = body and json.dumps(body).encode()
    request = urllib.request.Request(f"http://{member.admin}/api/v1/{path}", data, {"Content-Type": "application/json"})
    return json.load(urllib.request.urlopen(request, timeout=30))


def add_sink(member, **fields):
    api(member, "sinks", {"name": "bench", "topics": ["fleet/#"], "when": "levels[0] == 'fleet'"} | fields)


def output_rate(bench):
    """A subscriber at another node takes all outputs at QoS 0, and only counts their bytes."""
    with three(bench.broker) as members:
        payload = '{"v": {{ payload }}, "at": {{ timestamp }}}'
        add_sink(members[0], publish={"topic": "out/{{ levels[1] }}", "format": "json", "payload": payload})
        reader = sinks.connect(members[1], "reader", False)
        reader.socket.sendall(packet(0x82, b"\0\1" + text("out/#") + b"\0"))
        reader.receive()

        def discard():
            while reader.socket.recv(1 << 20):
                pass

        with sinks.forked(discard):
            rate = sinks.rate(bench, members[0], lambda: api(members[0], "sinks/bench")["delivered"])
        if dead := api(members[0], "sinks/bench")["dead"]:
            bench.faults.append(f"{dead} dead letters")
    return Figure("outputs of a sink that publishes", "1/s", rate, least=OUTPUTS_PER_S)


def output_latency(bench):
    """From the PUBLISH of a reading until its output arrives at another node."""
    with three(bench.broker) as members:
        add_sink(members[0], publish={"topic": "out/{{ levels[1] }}", "payload": "{{ json.at }}"})
        reader, waits = sinks.connect(members[1], "reader", False), []
        reader.subscribe([["out/#"]])
        devices = [sinks.connect(members[0], f"device-{number}", False) for number in range(DEVICES)]
        count = int(bench.seconds * OUTPUTS_PER_S / 10)
        reading = threading.Thread(target=lambda: waits.extend(-float(reader.take()) + time.monotonic() for _ in range(count)))
        reading.start()
        began = time.monotonic()
        for number in range(count):
            time.sleep(max(0, began + number * 10 / OUTPUTS_PER_S - time.monotonic()))
            body = text(f"fleet/{number % DEVICES}") + (1 + number % 60_000).to_bytes(2, "big") + b'{"at": %f}' % time.monotonic()
            devices[number % DEVICES].socket.sendall(packet(sinks.PUBLISH_QOS1, body))
        reading.join()
    return Figure("  median at 2,000/s", "ms", 1000 * statistics.median(waits), 50)


def beside_greedy_template(bench):
    """Other clients, while a sink works off messages that each use all the fuel."""
    with three(bench.broker) as busy, three(bench.broker) as calm:
        add_sink(busy[0], publish={"topic": "out", "payload": "{% if payload %}" + GREEDY + "{% endif %}"})
        for number in range(DEVICES):
            sinks.connect(busy[0], f"device-{number}", False).publish_all([("fleet/a", b"1")] * 1_000)
        sides = [Side(members, [members[1]], [members[0]]) for members in (busy, calm)]
        reports = bench.load(f"pairs -q 1 --rate 2000 -d {bench.seconds}", *sides)
    own, other = (report["steps"]["deliver"]["latency_us"]["p50"] for report in reports)
    return Figure("  median of others beside a slow template", "ms", own / 1000, 5, own=own, other=other)


def echo(member):
    """One connection answers for all devices."""
    device = sinks.connect(member, "devices", False)
    device.subscribe([["cmd/+"]])
    while True:
        body = device.receive()
        end = 2 + body[1]
        answer = packet(PUBLISH_QOS0, text(body[2:end].decode().replace("cmd", "reply")) + body[end + 2:])
        device.socket.sendall(packet(sinks.PUBACK, body[end:end + 2]) + answer)


def ask(members, seconds, per_s):
    """Each caller has one request open. Returns the time of each request. `per_s` limits the rate."""
    links, began, waits = {}, time.monotonic(), []
    with contextlib.ExitStack() as stack:
        for number in range(CALLERS):
            host, _, port = members[number % len(members)].admin.rpartition(":")
            body = json.dumps({"topic": f"cmd/{number}", "payload": "x" * 64, "response_topic": f"reply/{number}", "match": "any"})
            head = f"POST /api/v1/requests HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\nContent-Length: {len(body)}"
            links[stack.enter_context(socket.create_connection((host, int(port))))] = f"{head}\r\n\r\n{body}".encode()
        free, sent = list(links), {}
        while (now := time.monotonic()) < began + seconds or sent:
            while free and now < began + seconds and len(waits) + len(sent) < (now - began) * per_s:
                sent[link := free.pop(0)] = time.monotonic()
                link.sendall(links[link])
            for link in select.select(list(sent), [], [], 0.0005)[0]:
                if not (response := link.recv(4096)).startswith(b"HTTP/1.1 200"):
                    raise OSError(f"a request has failed: {response}")
                waits.append(time.monotonic() - sent.pop(link))
                free.append(link)
    return waits


def round_trip_s(member):
    """The median for a backend with an MQTT client."""
    backend, waits = sinks.connect(member, "backend", False), []
    backend.subscribe([["reply/own"]])
    for _ in range(1_000):
        began = time.monotonic()
        backend.publish("cmd/own", b"x" * 64)
        backend.receive()
        waits.append(time.monotonic() - began)
    return statistics.median(waits)


def requests(bench):
    with three(bench.broker) as members, sinks.forked(echo, members[2]):
        time.sleep(SETTLE_S)
        most = len(ask(members, bench.seconds, float("inf"))) / bench.seconds
        own, other = statistics.median(ask(members, bench.seconds, REQUESTS_PER_S)), round_trip_s(members[0])
    return [Figure("requests to devices", "1/s", most, least=REQUESTS_PER_S),
            Figure("  added to the round trip at 2,000/s", "ms", 1000 * (own - other), 5, own=1e6 * own, other=1e6 * other)]


MEASUREMENTS = {"outputs": lambda bench: [output_rate(bench), output_latency(bench), beside_greedy_template(bench)], "requests": requests}
