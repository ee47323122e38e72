"""Users in the cluster: a large import beside other clients, and logins with a generated secret."""

import base64
import random
import subprocess
import time

from brokers import Broker, CannotMeasure, cluster, three
from load import SETTLE_S, Bench, Figure, Side, cpu_ratio, ratio

USERS = {"FLOTTE_AUTH__CLUSTER": "{}"}


def ctl(node: Broker, *words: object) -> str:
    command = [node.program, "ctl", "--url", f"http://{node.admin}", *map(str, words)]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    if done.returncode:
        raise CannotMeasure(done.stderr)
    return done.stdout.strip()


def prepare(node: Broker) -> None:
    """Makes the role `device`, and the user that the load logs in as."""
    rules = node.directory / "rules.json"
    rules.write_text('[{"effect": "allow", "topics": ["#"]}]')
    ctl(node, "roles", "set", "device", "--rules", rules)
    node.login = ("load", ctl(node, "users", "set", "load", "--generate", "--role", "device"))


def importing(bench: Bench) -> list[Figure]:
    count, seeded = bench.scaled(1_000_000), random.Random(1)

    def noise(size: int) -> str:
        return base64.b64encode(seeded.randbytes(size)).decode()

    with three(bench.broker, USERS) as nodes:
        prepare(nodes[0])
        passwords = nodes[0].directory / "passwords"
        with passwords.open("w") as out:
            out.writelines(f"device-{seeded.getrandbits(64):016x}:$7$101${noise(12)}${noise(64)}\n" for _ in range(count))
        before = nodes[1].resident_mib()
        with bench.start("pairs --pairs 20 -q 1 --rate 500 -d 3600", Side(nodes)) as served:
            began = time.monotonic()
            ctl(nodes[0], "users", "import", passwords, "--role", "device")
            seconds = time.monotonic() - began
            longest_us = served.stop()[0]["steps"]["deliver"]["latency_us"]["max"]
        # A node returns free memory every ten seconds.
        time.sleep(SETTLE_S + 10)
        return [
            Figure(f"import of {count:,} users, three nodes", "s", seconds, 120),
            Figure("  resident memory of a user", "bytes", (nodes[1].resident_mib() - before) * 2**20 / count, goal=300),
            Figure("  longest latency of other clients", "ms", longest_us / 1000, 250),
        ]


def logins(bench: Bench) -> list[Figure]:
    """All clients have one user. That costs as much as a user for each, because no login with a secret is cached."""
    with cluster(bench.broker, 1, USERS) as (guarded,), cluster(bench.broker, 1) as (anonymous,):
        prepare(guarded)
        names = guarded.directory / "names"
        names.write_text("".join(f"device-{number}\n" for number in range(bench.scaled(15_000))))
        ctl(guarded, "users", "generate", names, guarded.directory / "secrets.csv", "--role", "device")
        reports = bench.load(f"churn --window 64 -d {bench.seconds}", guarded, anonymous)
    speed = ratio("logins with a secret, against anonymous", "rate ratio", [report["steps"]["connect"]["per_s"] for report in reports])
    return [speed._replace(least=0.9), cpu_ratio("  CPU time", reports, "connect")]


MEASUREMENTS = {"users-import": importing, "users-login": logins}
