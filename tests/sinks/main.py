"""Runs the tests of sinks on one cluster, and then the page fleet-to-postgres.md. Usage: main.py FLOTTE WORD"""

import os
import sys
import tempfile
import time
import traceback

import far_ends
import faults
import node_logs
import to_http
import to_kafka
import to_postgres
import tutorial
from kafka import kafka
from live_cluster import Processes
from nodes import GUIDE, Nodes

IS_LONG = os.environ.get("FLOTTE_LONG") == "1"


def test_the_page_fleet_to_postgres(flotte):
    page = GUIDE / "fleet-to-postgres.md"
    _, steps = page.read_text(encoding="utf-8").split("\n## 1. ")
    assert 0 < steps.count("\n$ ") <= 10
    with far_ends.postgres() as database, tutorial.reading({"bin/flotte": flotte}) as reader:
        # The page creates both. Its `sudo -iu postgres psql` becomes the administrator of this server.
        database.as_admin("DROP DATABASE fleet", "DROP USER flotte")
        sudo = reader.folder / "bin/sudo"
        sudo.write_text(f'#!/bin/sh\nshift 2\nexec "$@" -X -h {database.directory} -p {database.port} postgres admin\n')
        sudo.chmod(0o700)
        reader.ports["5432"] = database.port
        reader.repeated = ("flotte ctl sinks list", "PGPASSWORD=")
        assert all(reader.follow(page))


def chosen(tests, word):
    return [test for name, test in tests.items() if name.startswith("test_") and word in name and (IS_LONG or "_long_" not in name)]


def main():
    flotte, word = sys.argv[1:]
    results = []

    def run(tests, *arguments):
        for test in chosen(tests, word):
            began = time.monotonic()
            try:
                test(*arguments)
            except Exception as error:
                print(f"FAIL {test.__name__}: {type(error).__name__}: {error}\n{traceback.format_exc()}", flush=True)
                results.append(False)
            else:
                print(f"ok   {test.__name__} ({time.monotonic() - began:.1f} s)", flush=True)
                results.append(True)

    with tempfile.TemporaryDirectory(prefix="flotte-sinks.") as directory:
        processes = Processes(directory)
        processes.run(flotte, "config", "dev-certs", "secrets")
        with far_ends.postgres(processes.directory / "secrets") as database:
            with processes:
                nodes = Nodes(processes, flotte)
                nodes.await_leaders()
                run(vars(to_http), nodes)
                if chosen(vars(to_kafka) | vars(faults), word):
                    with kafka(3 if IS_LONG else 1, nodes.secrets) as brokers:
                        run(vars(to_kafka) | vars(faults), nodes, brokers)
                # The last of these kills a node.
                run(vars(to_postgres), nodes, database)
        run(globals(), flotte)
    results.append(node_logs.report())
    print(f"sinks: {results.count(True)} passed, {results.count(False)} failed")
    return len(results) == 1 or not all(results)


if __name__ == "__main__":
    sys.exit(main())
