"""What presence events add to a connect and its end."""

import subprocess

from brokers import CannotMeasure, cluster
from load import Bench, Figure, Side, cpu_ratio

WINDOW = 64


def connects(bench: Bench, nodes: int) -> list[Figure]:
    """Measures without a subscriber, and then with a durable one, which gets two messages for each connect."""
    with cluster(bench.broker, nodes, {"FLOTTE_SYS__PRESENCE": "true"}) as watched, cluster(bench.broker, nodes) as plain:

        def cost(title: str, most: float | None) -> Figure:
            reports = bench.load(f"churn --window {WINDOW} -d {bench.seconds}", Side(watched), Side(plain))
            return cpu_ratio(title, reports, "connect", most)

        figures = [cost(f"a connect with presence events, cluster of {nodes}", 4 / 3)]
        host, port = watched[0].addr.split(":")
        command = [bench.program, "sub", "-h", host, "-p", port, "-i", "backend", "-c", "-q", "1", "-t", "$SYS/presence/+"]
        with subprocess.Popen(command, stdout=subprocess.DEVNULL) as reader:
            try:
                watched[0].wait_until(lambda: watched[0].metric("flotte_subscriptions"))
                figures.append(cost("  with a durable subscriber", None))
                if reader.poll() is not None:
                    raise CannotMeasure("the subscriber has ended")
            finally:
                reader.kill()
        return figures


MEASUREMENTS = {"presence": lambda bench: connects(bench, 1) + connects(bench, 3)}
