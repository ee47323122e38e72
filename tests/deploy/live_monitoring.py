"""Runs the dashboard's queries and the alert rules in a real Prometheus that scrapes two real clusters.

One cluster has three nodes and clients, and no namespace. The other is one node in a namespace, under the same job.

Usage: live_monitoring.py FLOTTE PROMETHEUS, run from the root of the repository.
"""

import math
import re
import sys
import tempfile

import live_cluster
import monitoring_files
import node_logs
from live_cluster import JOB, Failed, Processes, Prometheus, wait_for

BOARD = monitoring_files.dashboard()
PANELS = {panel["title"]: panel for panel in monitoring_files.panels(BOARD)}


def expand(query, variables):
    return re.sub(r"\$(\w+)", lambda name: variables[name[1]], query)


def choose_variables(prometheus, **chosen):
    """Fills in the variables as Grafana does: with all values where that is the default, else with the first one."""
    variables = {"__rate_interval": "20s"}
    for variable in BOARD["templating"]["list"]:
        if variable["type"] == "query":
            selector, label = re.fullmatch(r"label_values\((.*), (\w+)\)", expand(variable["query"], variables)).groups()
            values = sorted({labels.get(label, "") for labels, _ in prometheus.query(selector)}) or [""]
            variables[variable["name"]] = chosen.get(label, f"({'|'.join(values)})" if variable.get("includeAll") else values[0])
    return variables


def panels_without_data(prometheus):
    """Every query must return numbers, and every line of a panel must have a legend of its own."""
    variables = choose_variables(prometheus)
    for title, panel in PANELS.items():
        legends = []
        for target in panel["targets"]:
            query, legend = expand(target["expr"], variables), target["legendFormat"]
            result = prometheus.query(query)
            if not any(math.isfinite(value) for _, value in result):
                yield f"{title}: no data from {query}"
            legends += [re.sub(r"\{\{(\w+)\}\}", lambda name: labels.get(name[1], "?"), legend) for labels, _ in result]
        if len(set(legends)) != len(legends) or any("?" in legend for legend in legends):
            yield f"{title}: the legends repeat or lack a label: {legends}"


def unknown_names(prometheus):
    """Every metric and label value in a rule or a panel must exist. A healthy cluster gives a rule no result to check."""
    queries = [rule["expr"] for rule in monitoring_files.alerts()]
    queries += [target["expr"] for panel in PANELS.values() for target in panel["targets"]]
    wanted = set()
    for metric, matchers in monitoring_files.selectors(" ".join(queries)):
        wanted.add(metric)
        for label, values in re.findall(r'(\w+)[=!~]+"([\w|-]+)"', matchers):
            wanted.update(f'{metric}{{{label}="{value}"}}' for value in values.split("|"))
    yield from (f"no node exports {selector}" for selector in sorted(wanted) if not prometheus.query(selector))


def wrong_numbers(prometheus, namespace, expected):
    variables = choose_variables(prometheus, namespace=namespace)
    for title, number in expected.items():
        shown = [value for _, value in prometheus.query(expand(PANELS[title]["targets"][0]["expr"], variables))]
        if shown != [number]:
            yield f"{title} in the namespace '{namespace}' shows {shown}, not {number}"


def wrong_alerts(prometheus, expected):
    """Compares the alerts about dead nodes. Pending ones count, because the test does not wait for their minute."""
    for group in prometheus.get("rules")["groups"]:
        yield from (f"{rule['name']}: {rule.get('lastError')}" for rule in group["rules"] if rule["health"] != "ok")
    active = prometheus.query(f'ALERTS{{job="{JOB}", alertname=~"Flotte(NodeDown|.*Unreachable)"}}')
    found = {tuple(labels.get(name, "") for name in ("alertname", "namespace", "instance")) for labels, _ in active}
    if found != expected:
        yield f"the alerts are {found}, not {expected}"


def start(processes, flotte, prometheus_binary):
    live_cluster.configure(processes, flotte)
    busy = live_cluster.start_cluster(processes, flotte, "busy", 3)
    other = live_cluster.start_cluster(processes, flotte, "other", 1)
    prometheus = Prometheus(processes, prometheus_binary, monitoring_files.RULES, {"": busy, "other": other})
    wait_for(lambda: wrong_numbers(prometheus, "", {"Nodes serving": 3, "Nodes down": 0, "Leaderless groups": 0}))
    processes.run(flotte, "ctl", "--data-dir=busy-0", "sinks", "set", "hook", "--file=sink.json")
    live_cluster.start_clients(processes, flotte, busy)
    return prometheus


def check(processes, prometheus):
    wait_for(lambda: panels_without_data(prometheus))
    wait_for(lambda: unknown_names(prometheus))
    # The one client is the holder of the bridge.
    wait_for(lambda: wrong_numbers(prometheus, "other", {"Nodes serving": 1, "Clients": 1, "Received": 0}))
    wait_for(lambda: wrong_alerts(prometheus, set()))

    processes.kill("busy-2")
    processes.kill("other-0")
    wait_for(lambda: wrong_numbers(prometheus, "", {"Nodes serving": 2, "Nodes down": 1}))
    expected = {
        ("FlotteNodeDown", "", ""),
        ("FlotteNodeUnreachable", "", "node-2"),
        ("FlotteNodeUnreachable", "other", "node-0"),
        ("FlotteClusterUnreachable", "other", ""),
    }
    wait_for(lambda: wrong_alerts(prometheus, expected))


def main():
    try:
        with tempfile.TemporaryDirectory() as directory, Processes(directory) as processes:
            check(processes, start(processes, *sys.argv[1:]))
    except Failed as failure:
        print(f"FAIL queries and alerts: {failure}")
        return 1
    finally:
        nodes_passed = node_logs.report()
    return 0 if nodes_passed else 1


if __name__ == "__main__":
    sys.exit(main())
