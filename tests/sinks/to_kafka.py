"""Sinks to the mock brokers of librdkafka. kcat reads what they write."""

import json
import socket

from far_ends import PASSWORD, run
from kafka_proxy import MECHANISMS, proxies
from nodes import DEVICES, equal


def kcat(brokers, *words, **options):
    return run("kcat", "-b", ",".join(brokers), *words, **options)


def consume(brokers, topic, *words, **options):
    return kcat(brokers, "-C", "-t", topic, "-e", "-X", "fetch.wait.max.ms=10", *words, **options)


def messages(brokers, topic):
    """Leaves out repeats."""
    found = map(json.loads, consume(brokers, topic, "-J").splitlines())
    return list({(one["key"], *one.get("headers", [])): one for one in found}.values())


def test_kafka_gets_records_in_the_partitions_of_murmur2(nodes, brokers):
    devices = [*DEVICES, "a", "ab", "abc", "abcd", "grüß", "🚚é"]
    with nodes.sink("records", kafka={"brokers": brokers[:1], "topic": "records"}) as sink:
        sink.ctl("test")
        sink.publish(range(3), devices)
        sink.drains()
    found, payloads = messages(brokers, "records"), {}
    for message in found:
        record = json.loads(message["payload"])
        equal(message["key"], record["clientid"])
        equal(message["headers"], ["id", record["id"], "topic", f"records/{message['key']}"])
        payloads.setdefault(message["key"], []).append(record["payload"])
    equal(payloads, dict.fromkeys(devices, ["0", "1", "2"]))
    kcat(brokers, "-P", "-t", "model", "-K:", "-X", "partitioner=murmur2", input="".join(f"{device}:x\n" for device in devices))
    equal(*({(one["key"], one["partition"]) for one in each} for each in (found, messages(brokers, "model"))))


def test_kafka_gets_the_published_bytes(nodes, brokers):
    with nodes.sink("bytes", kafka={"brokers": brokers, "topic": "bytes", "value": "payload"}) as sink:
        sink.publish([b"\0\xff\"", b""])
        sink.drains()
    found = consume(brokers, "bytes", "-f", "%S:%s\n", errors="surrogateescape").encode(errors="surrogateescape")
    # A null value would have the size -1, and would delete its key in a compacted topic.
    equal(set(found.splitlines()), {b"3:\0\xff\"", b"0:"})


def test_an_absent_kafka_broker_is_named_or_passed_over(nodes, brokers):
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        absent = f"127.0.0.1:{closed.getsockname()[1]}"
        with nodes.sink("absent", kafka={"brokers": [absent], "topic": "absent"}) as sink:
            sink.names("refused")
            sink.set(kafka={"brokers": [absent, brokers[0]], "topic": "absent"})
            sink.drains()
    equal(len(messages(brokers, "absent")), 1)


def test_kafka_with_tls(nodes, brokers):
    with proxies(brokers, nodes.secrets) as addresses:
        target = {"brokers": addresses, "topic": "secure"}
        with nodes.sink("secure", kafka=target | {"tls": {"ca": "other-ca.pem"}}) as sink:
            sink.names("certificate")
            sink.set(kafka=target | {"tls": {"ca": "ca.pem"}})
            sink.drains()
    equal(len(messages(brokers, "secure")), 1)


def test_kafka_with_sasl(nodes, brokers):
    for mechanism in MECHANISMS:
        with proxies(brokers, nodes.secrets, mechanism) as addresses:
            # Another client shows that the proxy is right.
            kcat(addresses, "-L", "-m60", "-Xsecurity.protocol=sasl_ssl", f"-Xssl.ca.location={nodes.secrets}/ca.pem",
                 "-Xssl.endpoint.identification.algorithm=none", f"-Xsasl.mechanism={mechanism}", "-Xsasl.username=flotte",
                 f"-Xsasl.password={PASSWORD}")
            wrong, right = ({"brokers": addresses, "topic": mechanism, "tls": {"ca": "ca.pem"},
                             "sasl": {"mechanism": mechanism, "username": "flotte", "password_file": file}}
                            for file in ("wrong", "password"))
            with nodes.sink(mechanism, kafka=wrong) as sink:
                sink.names("authentication")
                sink.set(kafka=right)
                sink.drains()
        equal(len(messages(brokers, mechanism)), 1)


def test_a_kafka_quota_is_named_and_causes_no_flood_of_repeats(nodes, brokers):
    with proxies(brokers, nodes.secrets, throttle_ms=1) as addresses:
        target = {"brokers": addresses, "topic": "quota", "tls": {"ca": "ca.pem"}}
        with nodes.sink("quota", kafka=target) as sink:
            sink.publish([1])
            sink.becomes(lambda state: "raise its quota" in str(state["error"]))
            sink.set(kafka={"brokers": brokers, "topic": "quota"})
            sink.drains()
    copies = len(consume(brokers, "quota").splitlines())
    assert 1 <= copies < 10, copies
