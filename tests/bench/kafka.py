"""Apache Kafka on loopback ports. `tests/sinks/run --prepare` installs it. The stage `sinks` uses it, too."""

import contextlib
import os
import tempfile
from collections.abc import Iterator
from pathlib import Path

from brokers import Broker, CannotMeasure, free_addresses
from far_ends import PASSWORD, find, run

ROOT = Path(__file__).resolve().parents[2]
LIBRARIES = ROOT / os.environ.get("CARGO_TARGET_DIR", "target") / "tests/kafka/libs"
CLUSTER_ID = "RmxvdHRlLXRlc3QtMDAwMQ"
# As Event Hubs does, the brokers hang up at a larger request.
REQUEST_BYTES_MAX = 1_046_528
LISTENERS = ("PLAINTEXT", "CONTROLLER", "SSL", "SASL_SSL")
MECHANISMS = ("PLAIN", "SCRAM-SHA-256", "SCRAM-SHA-512")
SCRAM = "org.apache.kafka.common.security.scram.ScramLoginModule required;"
# The user `flotte` may do anything with a topic that has no rules. Its logins expire after two seconds.
SECURITY = f"""
ssl.keystore.type=PEM
ssl.keystore.location=server.pem
sasl.enabled.mechanisms={",".join(MECHANISMS)}
listener.name.sasl_ssl.scram-sha-256.sasl.jaas.config={SCRAM}
listener.name.sasl_ssl.scram-sha-512.sasl.jaas.config={SCRAM}
listener.name.sasl_ssl.plain.sasl.jaas.config=org.apache.kafka.common.security.plain.PlainLoginModule required user_flotte="{PASSWORD}";
connections.max.reauth.ms=2000
authorizer.class.name=org.apache.kafka.metadata.authorizer.StandardAuthorizer
allow.everyone.if.no.acl.found=true
super.users=User:ANONYMOUS
"""


class Kafka:
    """The brokers create a topic with four partitions when a client names it."""

    def __init__(self, folder: Path, count: int, certificates: Path | None) -> None:
        if not LIBRARIES.is_dir():
            raise CannotMeasure("there is no Kafka; install it with `tests/sinks/run --prepare`")
        names, free = LISTENERS if certificates else LISTENERS[:2], free_addresses(len(LISTENERS) * count)
        self.addresses = {name: free[at * count:][:count] for at, name in enumerate(names)}
        self.plain = self.addresses["PLAINTEXT"]
        # Tests are short, so they gain nothing from the second compiler.
        compilers = ["-XX:TieredStopAtLevel=1"] * bool(certificates)
        self.java = [find("java"), "-Xmx512m", "-XX:+UseSerialGC", *compilers, "-cp", f"{LIBRARIES}/*"]
        self.brokers = [Broker(self.java[0], folder / str(number)) for number in range(count)]
        for number, broker in enumerate(self.brokers):
            broker.directory.mkdir()
            (broker.directory / "config").write_text(self.config(number) + SECURITY * bool(certificates))
            if certificates:
                parts = [(certificates / name).read_text() for name in ("server.key", "server.pem")]
                (broker.directory / "server.pem").write_text("".join(parts))

    def config(self, number: int) -> str:
        count = len(self.brokers)
        return f"""
process.roles=broker,controller
node.id={number}
log.dirs=data
controller.quorum.voters={",".join(f"{at}@{address}" for at, address in enumerate(self.addresses["CONTROLLER"]))}
controller.listener.names=CONTROLLER
inter.broker.listener.name=PLAINTEXT
listener.security.protocol.map={",".join(f"{name}:{name.replace('CONTROLLER', 'PLAINTEXT')}" for name in self.addresses)}
listeners={",".join(f"{name}://{addresses[number]}" for name, addresses in self.addresses.items())}
num.partitions=4
default.replication.factor={count}
offsets.topic.replication.factor={count}
min.insync.replicas={min(count, 2)}
socket.request.max.bytes={REQUEST_BYTES_MAX}
"""

    def start(self) -> None:
        users = [f"--add-scram={mechanism}=[name=flotte,password={PASSWORD}]" for mechanism in MECHANISMS[1:]]
        for broker in self.brokers:
            run(*self.java, "kafka.tools.StorageTool", "format", "-t", CLUSTER_ID, "-c", "config", *users, cwd=broker.directory)
        for broker in self.brokers:
            broker.spawn([*self.java, "kafka.Kafka", "config"])
        self.await_brokers()

    def await_brokers(self) -> None:
        for broker in self.brokers:
            broker.wait_until(lambda log=broker.log: "Kafka Server started" in log.read_text(), seconds=180, pause_s=0.2)

    def tool(self, name: str, *words: str, **options: str) -> str:
        return run(*self.java, f"org.apache.kafka.tools.{name}", "--bootstrap-server", ",".join(self.plain), *words, **options)

    def create(self, topic: str, *words: str) -> None:
        self.tool("TopicCommand", "--create", "--topic", topic, *words)


@contextlib.contextmanager
def kafka(count: int, certificates: Path | None = None) -> Iterator[Kafka]:
    """With a folder of `flotte config dev-certs`, the brokers also listen with TLS, and with TLS and SASL."""
    with tempfile.TemporaryDirectory(prefix="flotte-kafka-") as folder:
        cluster = Kafka(Path(folder), count, certificates)
        try:
            cluster.start()
            yield cluster
        finally:
            for broker in cluster.brokers:
                if broker.process:
                    broker.kill()
