"""Sinks to Apache Kafka. kcat reads what they write. The tests with `long` in their names run only with `--long`, on three brokers."""

import json
import signal
import socket
import threading
from pathlib import Path

from far_ends import run
from kafka import MECHANISMS, REQUEST_BYTES_MAX
from nodes import DEVICES, equal, examples, until


def kcat(kafka, *words, **options):
    return run("kcat", "-b", ",".join(kafka.plain), *words, **options)


def consume(kafka, topic, *words, **options):
    return kcat(kafka, "-C", "-t", topic, "-e", "-X", "fetch.wait.max.ms=10", "-X", "check.crcs=true", *words, **options)


def messages(kafka, topic):
    """With repeats."""
    return [json.loads(line) for line in consume(kafka, topic, "-J").splitlines()]


def payloads(kafka, topic):
    """Those of each device in their order, with repeats."""
    found = {}
    for message in messages(kafka, topic):
        record = json.loads(message["payload"])
        found.setdefault(record["clientid"], []).append(record["payload"].strip())
    return found


def numbers(count, devices=DEVICES):
    return dict.fromkeys(devices, [str(number) for number in range(count)])


def topics(kafka):
    """The partitions of each topic."""
    return {one["topic"]: one["partitions"] for one in json.loads(kcat(kafka, "-L", "-J"))["topics"]}


def secured(kafka, topic, mechanism="SCRAM-SHA-512", file="password"):
    sasl = {"mechanism": mechanism, "username": "flotte", "password_file": file}
    return {"brokers": kafka.addresses["SASL_SSL"], "topic": topic, "tls": {"ca": "ca.pem"}, "sasl": sasl}


def test_kafka_gets_records_in_the_partitions_of_its_own_producer(nodes, kafka):
    devices = [*DEVICES, "a", "ab", "abc", "abcd", "grüß", "🚚é"]
    with nodes.sink("records", kafka={"brokers": kafka.plain[:1], "topic": "records"}) as sink:
        sink.publish(range(3), devices)
        sink.drains()
    found = messages(kafka, "records")
    for message in found:
        record = json.loads(message["payload"])
        equal((message["key"], message["ts"]), (record["clientid"], record["timestamp"]))
        equal(message["headers"], ["id", record["id"], "topic", f"records/{message['key']}"])
    equal(payloads(kafka, "records"), numbers(3, devices))
    kcat(kafka, "-P", "-t", "model", "-K:", "-X", "partitioner=murmur2", input="".join(f"{device}:x\n" for device in devices))
    equal(*({(one["key"], one["partition"]) for one in each} for each in (found, messages(kafka, "model"))))


def test_kafka_gets_the_published_bytes_with_each_compression(nodes, kafka):
    kinds, large = ["none", "gzip", "snappy", "lz4", "zstd"], b"x" * 100_000
    with nodes.sink("bytes", kafka={"brokers": kafka.plain, "topic": "bytes"}) as sink:
        for done, kind in enumerate(kinds, 1):
            sink.set(kafka={"brokers": kafka.plain, "topic": "bytes", "value": "payload", "compression": kind})
            sink.publish([b"\0\xff\"", b"", large])
            sink.drains(delivered=3 * done)
    found = consume(kafka, "bytes", "-f", "%S:%s\n", errors="surrogateescape").encode(errors="surrogateescape")
    # A null value would have the size -1, and would delete its key in a compacted topic.
    equal(found.splitlines(), [b"3:\0\xff\"", b"0:", b"100000:" + large] * len(kinds))
    stored = sum(log.stat().st_size for log in kafka.brokers[0].directory.glob("data/bytes-*/*.log"))
    assert len(large) < stored < 2 * len(large), stored


def test_kafka_gets_what_a_template_writes_if_the_condition_holds(nodes, kafka):
    target = {"brokers": kafka.plain, "topic": "shaped", "template": '{"t": {{ json }}}'}
    with nodes.sink("shaped", when="json > 80", kafka=target) as sink:
        sink.burst("gateway", [("shaped/a", payload) for payload in (b"20", b"85", b'"90"')])
        sink.drains(dead=1, delivered=2)
    equal([one["payload"] for one in messages(kafka, "shaped")], ['{"t": 85}'])


def test_the_kafka_examples_of_the_guide(nodes, kafka):
    plain, templates = (json.loads(text) for text in examples("json") if "kafka" in text)
    (nodes.secrets / "kafka").write_text((nodes.secrets / "password").read_text())
    here = {"brokers": kafka.addresses["SASL_SSL"], "tls": {"ca": "ca.pem"}}
    with nodes.sink("guide", paused=True, kafka=plain["kafka"]) as sink:
        sink.set(paused=False, topics=plain["topics"], kafka=plain["kafka"] | here)
        sink.burst("gateway", [(f"fleet/sensor-{number % 2}/data", b"%d" % number) for number in range(200)])
        sink.drains(delivered=200)
        equal(payloads(kafka, "fleet"), numbers(200, ["gateway"]))
        sink.set(topics=templates["topics"], kafka=templates["kafka"] | {"brokers": kafka.plain})
        assert "template" in sink.ctl("test")["unchecked"]
        sink.burst("gateway", [(f"fleet/{rest}", b"1") for rest in ("a b/data", "c/state", "d/no name", "e/data")])
        sink.drains(dead=1, delivered=203)
        assert "`kafka.topic`" in sink.ctl("dead")["items"][0]["reason"]
    equal([sorted(one["key"] for one in messages(kafka, topic)) for topic in ("fleet.data", "fleet.state")], [["a b", "e"], ["c"]])


def test_mistakes_with_kafka_are_named_and_lose_nothing(nodes, kafka):
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        absent = f"127.0.0.1:{closed.getsockname()[1]}"
        right = secured(kafka, "mended")
        mistakes = [
            ("refused", right | {"brokers": [absent]}),
            ("certificate", right | {"tls": {"ca": "other-ca.pem"}}),
            ("set `kafka.tls`", right | {"tls": None}),
            ("remove `kafka.tls`", right | {"brokers": kafka.plain}),
            ("set `kafka.sasl`", right | {"sasl": None}),
            ("remove `kafka.sasl`", right | {"brokers": kafka.addresses["SSL"]}),
            *(("authentication failed", secured(kafka, "mended", mechanism, "wrong")) for mechanism in MECHANISMS),
        ]
        with nodes.sink("mended", kafka=right) as sink:
            for cause, mistake in mistakes:
                sink.set(kafka=mistake)
                sink.names(cause)
            for done, mechanism in enumerate(MECHANISMS, 1):
                sink.set(kafka=secured(kafka, "mended", mechanism) | {"brokers": [absent, *right["brokers"]]})
                sink.publish([mechanism])
                sink.drains(delivered=len(mistakes) + done)
    equal(len(messages(kafka, "mended")), len(mistakes) + len(MECHANISMS))


def test_the_test_of_a_kafka_sink_changes_nothing(nodes, kafka):
    kcat(kafka, "-P", "-t", "guarded", input="x\n")
    rule = ["--topic", "guarded", "--allow-principal", "User:flotte", "--operation"]
    kafka.tool("AclCommand", "--add", *rule, "Describe")
    with nodes.sink("guarded", kafka=secured(kafka, "misspelt")) as sink:
        assert "does not exist" in sink.test()
        sink.set(kafka=secured(kafka, "guarded"))
        sink.names("right to write")
        kafka.tool("AclCommand", "--add", *rule, "Write")
        sink.drains(delivered=1)
        assert "quotas" in sink.ctl("test")["unchecked"]
    assert "misspelt" not in topics(kafka)


def test_a_forbidden_kafka_topic_of_a_template_holds_up_no_other(nodes, kafka):
    kafka.tool("AclCommand", "--add", "--topic", "split.closed", "--allow-principal", "User:other", "--operation", "Write")
    sent = []

    def send(bad):
        sink.burst("broken", [("split/closed", b"x")] * bad)
        sink.burst(DEVICES[0], [("split/open", b"%d" % len(sent))])
        sent.append(str(len(sent)))

    kafka.create("split.open")
    with nodes.sink("split", kafka=secured(kafka, "split.{{ levels[1] }}"), lanes=1, timeout_ms=600_000) as sink:
        send(1)
        sink.becomes(lambda state: "right to write" in str(state["error"]))
        send(1)
        until(lambda: payloads(kafka, "split.open"), {DEVICES[0]: sent})
        equal(sink.ctl("show")["dead"], 0)
        send(4000)
        sink.set(timeout_ms=2000)
        until(lambda: send(0) or sink.ctl("show")["dead"], 4002)
        sink.drains(dead=4002, delivered=len(sent))
    # The change of the settings has repeated what had passed.
    equal(list(dict.fromkeys(payloads(kafka, "split.open")[DEVICES[0]])), sent)


def test_more_than_a_batch_passes_a_record_for_a_forbidden_kafka_topic(nodes, kafka):
    kafka.tool("AclCommand", "--add", "--topic", "pass.closed", "--allow-principal", "User:other", "--operation", "Write")
    kafka.create("pass.open")
    with nodes.sink("pass", kafka=secured(kafka, "pass.{{ levels[1] }}"), lanes=1, timeout_ms=600_000, batch_max_bytes=30_000) as sink:
        sink.burst(DEVICES[0], [("pass/closed", b"x"), *(("pass/open", b"%1000d" % number) for number in range(100))])
        until(lambda: payloads(kafka, "pass.open"), numbers(100, DEVICES[:1]))


def test_a_new_forbidden_kafka_topic_in_each_record_holds_up_no_other(nodes, kafka):
    kafka.tool("AclCommand", "--add", "--topic", "many.closed", "--resource-pattern-type", "prefixed", "--allow-principal", "User:other",
               "--operation", "Write")
    kafka.create("many.open")
    sent = []

    def send():
        sink.burst(DEVICES[0], [("many/open", b"%d" % len(sent))])
        sent.append(str(len(sent)))

    with nodes.sink("many", kafka=secured(kafka, "many.{{ levels[1] }}"), lanes=1, timeout_ms=5000) as sink:
        sink.burst("broken", [(f"many/closed{number}", b"x") for number in range(1500)])
        until(lambda: send() or sink.ctl("show")["dead"], 1500)
        sink.drains(dead=1500, delivered=len(sent))
    equal(list(dict.fromkeys(payloads(kafka, "many.open")[DEVICES[0]])), sent)


def test_the_limits_of_a_kafka_topic_cost_only_the_record_that_is_too_large(nodes, kafka):
    kafka.create("strict", "--config", "max.message.bytes=10000", "--config", "message.timestamp.before.max.ms=1500")
    with nodes.sink("strict", kafka={"brokers": kafka.plain, "topic": "strict"}, paused=True, lanes=1) as sink:
        sink.publish([0, "x" * 20_000], DEVICES[:1])
        sink.publish([0], DEVICES[1:])
        sink.publish(range(1, 40), DEVICES)
        sink.becomes(lambda state: state["queue"]["lag_ms"] > 2000)
        sink.ctl("resume")
        sink.drains(dead=1, delivered=40 * len(DEVICES))
        assert "max.message.bytes" in sink.ctl("dead")["items"][0]["reason"]
    equal(payloads(kafka, "strict"), numbers(40))


def test_a_record_at_which_kafka_hangs_up_becomes_a_dead_letter(nodes, kafka):
    with nodes.sink("huge", kafka={"brokers": kafka.plain, "topic": "huge"}, paused=True, batch_max_bytes=4 << 20) as sink:
        payloads_sent = [b"%-10000d" % number for number in range(300)]
        payloads_sent.insert(150, b"x" * REQUEST_BYTES_MAX)
        sink.publish(payloads_sent)
        sink.ctl("resume")
        sink.drains(dead=1, delivered=300)
    equal(payloads(kafka, "huge"), numbers(300, DEVICES[:1]))


def test_long_a_kafka_quota_is_a_pause(nodes, kafka):
    user = ["--alter", "--entity-type", "users", "--entity-name", "flotte"]
    kafka.create("quota", "--partitions", "1")
    kafka.tool("ConfigCommand", *user, "--add-config", "producer_byte_rate=100000")
    with nodes.sink("quota", kafka=secured(kafka, "quota"), paused=True) as sink:
        for device in DEVICES:
            sink.burst(device, [("quota/x", b"%-200d" % number) for number in range(400)])
        sink.ctl("resume")
        sink.drains(delivered=400 * len(DEVICES))
    kafka.tool("ConfigCommand", *user, "--delete-config", "producer_byte_rate")
    equal(payloads(kafka, "quota"), numbers(400))


def test_long_a_kafka_partition_without_enough_replicas_causes_no_repeats(nodes, kafka):
    devices = [f"meter-{number}" for number in range(200)]
    # Only the first 10 partitions have a replica on the last broker.
    kafka.create("wide", "--replica-assignment", ",".join(["0:2"] * 10 + ["0:1", "1:0"] * 55))
    kafka.brokers[2].stop()
    try:
        with nodes.sink("wide", kafka={"brokers": kafka.plain, "topic": "wide"}, paused=True) as sink:
            sink.publish(range(10), devices)
            sink.ctl("resume")
            sink.becomes(lambda state: "min.insync.replicas" in str(state["error"]))
            # All but the records of the first 10 partitions.
            until(lambda: sum(one["partition"] >= 10 for one in messages(kafka, "wide")), 1910)
            links = run("ss", "-Htnp", "dst", kafka.plain[0]).count(Path(nodes.flotte).name)
            assert 0 < links <= 3 * len(nodes.alive), links
            kafka.brokers[2].start_again()
            sink.drains(delivered=2000)
    finally:
        if kafka.brokers[2].process.poll() is not None:
            kafka.brokers[2].start_again()
        kafka.await_brokers()
    equal(payloads(kafka, "wide"), numbers(10, devices))


def test_long_a_frozen_kafka_leader_costs_no_timeout(nodes, kafka):
    kafka.create("frozen", "--replica-assignment", "2:1:0")
    with nodes.sink("frozen", kafka={"brokers": kafka.plain, "topic": "frozen"}, timeout_ms=600_000) as sink:
        sink.publish([0], DEVICES)
        sink.drains(delivered=len(DEVICES))
        kafka.brokers[2].process.send_signal(signal.SIGSTOP)
        try:
            sink.publish([1], DEVICES)
            sink.drains(delivered=2 * len(DEVICES))
        finally:
            kafka.brokers[2].process.send_signal(signal.SIGCONT)
    until(lambda: len(topics(kafka)["frozen"][0]["isrs"]), 3)
    equal(payloads(kafka, "frozen"), numbers(2))


def test_long_kills_of_kafka_brokers_lose_nothing(nodes, kafka):
    kafka.create("kills", "--partitions", "12")
    stop, sent = threading.Event(), []

    def publish():
        while not stop.wait(0.05):
            sink.publish([len(sent)], DEVICES)
            sent.append(len(sent))

    with nodes.sink("kills", kafka=secured(kafka, "kills") | {"brokers": kafka.addresses["SASL_SSL"][:1]}) as sink:
        publisher = threading.Thread(target=publish)
        publisher.start()
        try:
            for victims in (kafka.brokers[:1], kafka.brokers[1:2], kafka.brokers):
                goal = (len(sent) + 10) * len(DEVICES)
                sink.becomes(lambda state, goal=goal: state["delivered"] > goal)
                for broker in victims:
                    broker.kill()
                goal = (len(sent) + 10) * len(DEVICES)
                if len(victims) == 1:
                    sink.becomes(lambda state, goal=goal: state["delivered"] > goal)
                for broker in victims:
                    broker.start_again()
                kafka.await_brokers()
                until(lambda: {len(one["isrs"]) for one in topics(kafka)["kills"]}, {len(kafka.brokers)})
        finally:
            stop.set()
            publisher.join()
        sink.drains(delivered=len(sent) * len(DEVICES))
    equal({device: list(dict.fromkeys(found)) for device, found in payloads(kafka, "kills").items()}, numbers(len(sent)))
