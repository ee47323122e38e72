"""Durable clients return to one node all at once, while clients that were served before keep their traffic."""

from functools import partial

from brokers import fresh
from load import Figure, cpu_ratio

# The default of mqtt.connect_timeout_s. Many clients give up after the same time.
TIMEOUT_S = 10


def come_back(bench, listener, options):
    """Returns the reports of the clients that return, each to one queued message, and of the pairs beside them."""
    with fresh(bench.broker, listener) as broker, bench.start(f"offline {options} -d 2", broker) as returning:
        returning.wait_for("waiting for")
        with bench.start("pairs --topic served --pairs 20 -q 1 --rate 500 -d 3600", broker) as served:
            return returning.reports()[0], served.stop()[0]


def storm(bench, title, listener):
    """The floor is the CPU time of the same returns, 64 at a time."""
    count = bench.scaled(15_000)
    options = f"--clients {count} --messages {count}" + " --resume" * (listener == "mqtts")
    report, served = come_back(bench, listener, f"{options} --storm")
    calm, _ = come_back(bench, listener, options)
    step, beside = report["steps"]["return"], served["steps"]["deliver"]["latency_us"]
    figures = [Figure(f"{count:,} durable clients return{title}", "s", step["seconds"]),
               Figure("  longest wait for CONNACK", "s", step["latency_us"]["max"] / 1e6, goal=TIMEOUT_S),
               cpu_ratio("  against the floor", [report, calm], "return", goal=1.25),
               Figure("  latency of other clients, p99", "ms", beside["p99"] / 1000),
               Figure("  their longest", "ms", beside["max"] / 1000, 500)]
    if listener == "mqtts":
        figures.append(Figure("  TLS sessions not resumed", "", count - report["tls_resumed"], goal=0))
    return figures


MEASUREMENTS = {
    "storm": partial(storm, title="", listener="mqtt"),
    "storm-tls": partial(storm, title=", TLS", listener="mqtts"),
}
