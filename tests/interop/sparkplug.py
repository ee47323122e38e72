"""An edge node and a host application of pysparkplug at different nodes. The node that holds the edge connection is killed."""

import contextlib
import os
import pathlib
import subprocess
import threading

from harness import Inbox, eventually, expect, name_of

PEER = pathlib.Path(__file__).parent / "clients" / "sparkplug_peer.py"
BIRTHS = ["NBIRTH uptime=1 bdSeq=0", "DBIRTH speed=0"]


def run_steps(table, cluster):
    if python := os.environ.get("INTEROP_SPARKPLUG_PYTHON"):
        table.check("pysparkplug: an edge node outlives its broker node", outlives_its_node, python, cluster)
    else:
        table.skip("no pysparkplug from PyPI")


def outlives_its_node(python, cluster):
    group = name_of("plant")
    one, two, three = cluster.nodes

    def wait_listed(state):
        def states():
            items = three.get(f"/api/v1/sparkplug?group={group}")["items"]
            return [(item["device"], item["state"], item["bd_seq"], item["metrics"]) for item in items]

        eventually(f"edge node and device are {state}", lambda: states() == [(None, state, 0, 2), ("pump", state, None, 1)])

    def wait_route(source, rest, target):
        path = f"/api/v1/routes?topic=spBv1.0/{group}/{rest}"
        eventually(f"{source.name} routes {rest} to {target.name}", lambda: target.name in source.get(path)["nodes"])

    def live_at(node):
        """Starts the edge node, and has the host application command its device."""
        wait_route(node, "NBIRTH/edge", two)
        edge, _ = stack.enter_context(peer(python, "edge", node, group))
        expect_next(*BIRTHS)
        wait_listed("online")
        wait_route(two, "DCMD/edge/pump", node)
        print(42, file=host.stdin, flush=True)
        expect_next("DCMD speed=42", "DDATA speed=42")
        return edge

    def expect_next(*more):
        expected.extend(more)
        expect_lines(lines, expected)

    expected = []
    with contextlib.ExitStack() as stack:
        host, lines = stack.enter_context(peer(python, "host", two, group))
        lines.wait_for(lambda line: line == "STATE True", "the host application is online")
        cluster.kill(one, live_at(one).kill)
        try:
            expect_next("NDEATH bdSeq=0")
            wait_listed("offline")
            live_at(three)
        finally:
            cluster.restart(one)


def expect_lines(lines, expected):
    """Compares all that the host application has received, except STATE."""

    def received():
        return [line for line in lines.items() if not line.startswith("STATE")]

    eventually(f"the host application receives {expected[-1]}", lambda: len(received()) >= len(expected))
    expect(received() == expected, f"the host application has received {received()}")


@contextlib.contextmanager
def peer(python, role, node, group):
    """Yields the process and the lines that it prints."""
    command = [python, PEER, role, str(node.address("tcp").port), group]
    lines = Inbox()
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:

        def read():
            for line in process.stdout:
                lines.put(line.strip())

        reader = threading.Thread(target=read, daemon=True)
        reader.start()
        try:
            yield process, lines
        finally:
            process.kill()
            reader.join()
