"""One fault run with all kinds of far end: nodes and far ends die under load."""

import contextlib
import json
import os
import random
import threading

import far_ends
import to_http
import to_kafka
import to_postgres
from client import Client
from nodes import DEVICES, equal

ROUNDS = 8 if os.environ.get("FLOTTE_LONG") == "1" else 1


class Device(threading.Thread):
    """Publishes rising numbers, and repeats none. After an error it goes on at the next node."""

    def __init__(self, name, addresses, stop):
        super().__init__(name=name)
        self.addresses, self.stop, self.acknowledged, self.number = addresses, stop, [], 0

    def run(self):
        while not self.stop.wait(0.1):
            self.addresses = self.addresses[1:] + self.addresses[:1]
            with contextlib.suppress(OSError), contextlib.closing(Client(self.addresses[0], self.name, durable=False)) as client:
                while not self.stop.wait(0.05):
                    self.number += 1
                    client.publish(f"storm/{self.name}", b"%d" % self.number)
                    self.acknowledged.append(self.number)


def judge(far_end, stored, devices):
    """`stored` has the numbers of each device in the order of their arrival."""
    for device in devices:
        known = set(device.acknowledged)
        first = [number for number in dict.fromkeys(map(int, stored[device.name])) if number in known]
        equal((far_end, device.name, first), (far_end, device.name, device.acknowledged))


def test_kills_of_nodes_and_far_ends_lose_nothing(nodes, kafka):
    rng, stop = random.Random(int(os.environ.get("FLOTTE_TEST_SEED", "1"))), threading.Event()
    addresses = [node["mqtt"] for node in nodes.alive]
    devices = [Device(name, addresses[at % 3:] + addresses[:at % 3], stop) for at, name in enumerate(DEVICES)]
    with far_ends.postgres() as database, to_http.influx() as (address, query), contextlib.ExitStack() as stack:
        query("CREATE DATABASE fleet")
        line = "storm,device={{ clientid | tag }} n={{ payload | number }} {{ timestamp_us }}000"
        targets = {"postgres": to_postgres.target(database, "storm"), "kafka": to_kafka.secured(kafka, "storm"),
                   "http": {"url": f"http://{address}/write?db=fleet", "template": line}}
        sinks = [stack.enter_context(nodes.sink(kind, **{kind: target})) for kind, target in targets.items()]

        def all_go_on():
            for sink in sinks:
                goal = sink.ctl("show")["delivered"] + 10 * len(devices)
                sink.becomes(lambda state, goal=goal: state["delivered"] >= goal and state["state"] == "up")

        for sink in sinks:
            sink.set(topics=["storm/#"])
        stack.callback(stop.set)
        for device in devices:
            device.start()
        for _ in range(ROUNDS):
            all_go_on()
            victims = [database, rng.choice(kafka.brokers)]
            # The last node answers the questions of the test.
            with nodes.killed(rng.randrange(2)):
                database.crash()
                victims[1].kill()
                for victim in victims:
                    victim.start_again()
                kafka.await_brokers()
                all_go_on()
        stop.set()
        for device in devices:
            device.join()
        for sink in sinks:
            sink.drains()
        rows = database.sql("SELECT json_object_agg(clientid, numbers) FROM "
                            "(SELECT clientid, array_agg(payload ORDER BY seq) AS numbers FROM storm GROUP BY 1) each_device")
        judge("PostgreSQL", json.loads(rows), devices)
        judge("Kafka", to_kafka.payloads(kafka, "storm"), devices)
        series = query("SELECT n FROM storm GROUP BY device")
        judge("InfluxDB", {one["tags"]["device"]: [value for _, value in one["values"]] for one in series}, devices)
