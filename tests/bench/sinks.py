"""Each sink against batching consumers of a durable shared subscription that write to the same far end, and against `durable-across`.

A rate counts from the first publish until the far end has taken the last message. The consumers need
`pip install 'psycopg[binary]' confluent-kafka`. The publishers are in this script, because `flotte bench` brings its own subscribers.
"""

import contextlib
import http.client
import http.server
import importlib
import json
import multiprocessing
import select
import socket
import tempfile
import time
import urllib.request
from functools import partial
from pathlib import Path

import durable
import far_ends
from brokers import CannotMeasure, three
from client import PUBACK, PUBLISH_QOS1, Client, packet, text
from kafka import kafka
from load import Figure

PUBLISHERS, WINDOW, PAYLOAD = 50, 16, b"x" * 256
# The defaults of a sink.
BATCH, BATCH_WAIT_S = 500, 0.02
PUBACK_HEAD, PUBACK_BYTES = bytes([PUBACK, 2]), 4
FORK = multiprocessing.get_context("fork")


def library(name):
    try:
        return importlib.import_module(name)
    except ImportError as error:
        raise CannotMeasure(f"{error}; run `pip install 'psycopg[binary]' confluent-kafka`") from error


@contextlib.contextmanager
def forked(function, *arguments):
    process = FORK.Process(target=function, args=arguments)
    process.start()
    try:
        yield
    finally:
        process.kill()
        process.join()


class Discard(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def do_POST(self):
        self.rfile.read(int(self.headers["Content-Length"]))
        self.wfile.write(b"HTTP/1.1 204 No Content\r\n\r\n")


# Each far end yields the target of the sink, and a function that writes batches of (id, topic, device, payload).
@contextlib.contextmanager
def to_http():
    def write(batches):
        connection = http.client.HTTPConnection(*server.server_address)
        for batch in batches:
            records = [{"id": key, "topic": topic, "clientid": device, "payload": payload} for key, topic, device, payload in batch]
            connection.request("POST", "/", json.dumps(records).encode())
            connection.getresponse().read()

    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Discard) as server, forked(server.serve_forever):
        server.socket.listen(64)
        yield {"http": {"url": f"http://127.0.0.1:{server.server_port}/"}}, write


@contextlib.contextmanager
def to_postgres():
    psycopg = library("psycopg")

    def write(batches):
        """COPY is the fastest way. Unlike the sink, it would write a repeated message twice."""
        cursor = psycopg.connect(server.url, password=far_ends.PASSWORD, autocommit=True).cursor()
        cursor.execute("TRUNCATE messages")
        for batch in batches:
            with cursor.copy('COPY messages (id, topic, clientid, payload, qos, retain, "timestamp") FROM STDIN') as copy:
                for row in batch:
                    copy.write_row((*row, "1", "f", "now"))

    with far_ends.postgres() as server:
        yield {"postgres": {"url": server.url, "password_file": "db", "table": "messages"}}, write


@contextlib.contextmanager
def to_kafka():
    confluent = library("confluent_kafka")

    def write(batches):
        producer = confluent.Producer({"bootstrap.servers": ",".join(brokers), "acks": "all", "socket.nagle.disable": True})
        producer.list_topics("fleet")
        for batch in batches:
            for key, topic, device, payload in batch:
                producer.produce("fleet", payload, device, headers=[("id", key), ("topic", topic)])
            producer.flush()

    with kafka(1) as cluster:
        brokers = cluster.plain
        cluster.create("fleet")
        yield {"kafka": {"brokers": brokers, "topic": "fleet", "value": "payload"}}, write


def connect(member, name, is_durable):
    client = Client(member.addr, name, durable=is_durable)
    client.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return client


def batches_at(member, subscribed, written):
    """Yields batches, and acknowledges each with one write when the next is asked for."""
    client = connect(member, f"consumer-{member.pid}", True)
    client.subscribe([["$share/consumers/fleet/#"]])
    subscribed.release()
    data = b""
    while True:
        batch, acks, deadline, prefix = [], [], time.monotonic() + BATCH_WAIT_S, f"{time.time_ns():016x}{member.pid:08x}"
        while len(batch) < BATCH and select.select([client.socket], [], [], max(0, deadline - time.monotonic()))[0]:
            if not (more := client.socket.recv(1 << 18)):
                return
            data, at = data + more, 0
            # Each packet is a PUBLISH whose length takes two bytes.
            while at + 3 <= len(data) and (end := at + 3 + (data[at + 1] & 0x7F | data[at + 2] << 7)) <= len(data):
                id_at = at + 5 + data[at + 4]
                topic = data[at + 5:id_at].decode()
                batch.append((f"{prefix}{len(batch):08x}", topic, topic.removeprefix("fleet/"), data[id_at + 2:end].decode()))
                acks.append(PUBACK_HEAD + data[id_at:id_at + 2])
                at = end
            data = data[at:]
        if batch:
            yield batch
            client.socket.sendall(b"".join(acks))
            with written.get_lock():
                written.value += len(batch)


def rate(bench, member, delivered):
    """Publishes at one node, with a new message for each PUBACK."""
    with contextlib.ExitStack() as stack:
        packets = {}
        for number in range(PUBLISHERS):
            client = stack.enter_context(contextlib.closing(connect(member, f"device-{number}", False)))
            topic = text(f"fleet/device-{number}")
            packets[client.socket] = [packet(PUBLISH_QOS1, topic + bytes([0, 1 + place]) + PAYLOAD) for place in range(WINDOW)] * 2
        began, received = time.monotonic(), dict.fromkeys(packets, 0)
        for link, ring in packets.items():
            link.sendall(b"".join(ring[:WINDOW]))
        while time.monotonic() < began + bench.seconds:
            for link in select.select(list(packets), [], [], 0.1)[0]:
                before = received[link] // PUBACK_BYTES
                received[link] += len(link.recv(4096))
                link.sendall(b"".join(packets[link][before % WINDOW:][:received[link] // PUBACK_BYTES - before]))
        sent = sum(WINDOW + count // PUBACK_BYTES for count in received.values())
        member.wait_until(lambda: delivered() >= sent, pause_s=0.05)
        return sent / (time.monotonic() - began)


def of_sink(bench, target):
    with tempfile.TemporaryDirectory() as secrets, three(bench.broker, {"FLOTTE_SINKS__SECRETS_DIR": secrets}) as members:
        Path(secrets, "db").write_text(far_ends.PASSWORD)
        url = f"http://{members[0].admin}"
        ctl = [bench.broker, "ctl", "--url", url, "sinks"]
        far_ends.run(*ctl, "set", "bench", "--file=-", input=json.dumps({"topics": ["fleet/#"]} | target))
        far_ends.run(*ctl, "test", "bench")
        return rate(bench, members[0], lambda: json.load(urllib.request.urlopen(f"{url}/api/v1/sinks/bench", timeout=30))["delivered"])


def of_consumers(bench, write):
    """One process at each node."""
    subscribed, written = FORK.Semaphore(0), FORK.Value("q")
    with three(bench.broker) as members, contextlib.ExitStack() as stack:
        for member in members:
            stack.enter_context(forked(write, batches_at(member, subscribed, written)))
            member.wait_until(lambda: subscribed.acquire(block=False))
        return rate(bench, members[0], lambda: written.value)


def measure(bench, title, far_end):
    try:
        with far_end() as (target, write):
            sink, consumers = of_sink(bench, target), of_consumers(bench, write)
    except OSError as error:
        raise CannotMeasure(f"a publisher or the API: {error}") from error
    across = durable.across(bench)[0].value
    return [Figure(f"sink to {title}, rate against consumers", "ratio", sink / consumers, least=1.0, own=sink, other=consumers),
            Figure("  against durable pairs across nodes", "ratio", sink / across, least=0.5, own=sink, other=across)]


MEASUREMENTS = {"sink-http": partial(measure, title="HTTP", far_end=to_http),
                "sink-postgres": partial(measure, title="PostgreSQL", far_end=to_postgres),
                "sink-kafka": partial(measure, title="Kafka", far_end=to_kafka)}
