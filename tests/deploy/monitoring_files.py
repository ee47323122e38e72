"""Checks without a cluster that the alert rules, their tests and their page agree, and that the dashboard is well formed.

Usage: monitoring_files.py, run from the root of the repository.
"""

import itertools
import json
import re
import sys
from pathlib import Path

import yaml

DASHBOARD = "deploy/grafana/flotte.json"
PAGE = "deploy/docs/monitoring.md"
RULES = "deploy/prometheus/flotte.rules.yaml"
TESTS = "deploy/prometheus/flotte.rules.test.yaml"
DATA_SOURCE = {"type": "prometheus", "uid": "${datasource}"}
ONE_CLUSTER = 'job="$job", namespace=~"$namespace"'


def read(path):
    return Path(path).read_text(encoding="utf-8")


def alerts():
    return [rule for group in yaml.safe_load(read(RULES))["groups"] for rule in group["rules"]]


def dashboard():
    return json.loads(read(DASHBOARD))


def panels(board):
    """All panels but rows. A collapsed row holds its panels itself."""
    nested = [inner for panel in board["panels"] for inner in panel.get("panels", [])]
    return [panel for panel in board["panels"] + nested if panel["type"] != "row"]


def selectors(query):
    """The metrics of nodes in a query, each with the text of its matchers."""
    return re.findall(r"\b((?:flotte|process)_\w+)(?:\{([^}]*)\})?", query)


def alert_problems(rules, tests, page):
    cases = [case for test in tests for case in test["alert_rule_test"]]
    sections = dict(re.findall(r"^### (Flotte\w+)\n\n(.*?)(?=^#|\Z)", page, flags=re.DOTALL | re.MULTILINE))
    names = {rule["alert"] for rule in rules}
    for name in sorted(sections.keys() - names):
        yield f"{PAGE}: there is no alert {name}"
    # promtool passes a test that expects no alert, even if it misspells the name.
    for name in sorted({case["alertname"] for case in cases} - names):
        yield f"{TESTS}: there is no alert {name}"
    for rule in rules:
        name, severity = rule["alert"], rule["labels"]["severity"].capitalize()
        if {bool(case["exp_alerts"]) for case in cases if case["alertname"] == name} != {True, False}:
            yield f"{TESTS}: {name} needs a case in which it fires, and one in which it does not"
        if rule["annotations"].get("runbook_url") != f"{PAGE}#{name.lower()}":
            yield f"{RULES}: the runbook_url of {name} must be {PAGE}#{name.lower()}"
        if not re.fullmatch(rf"\*\*{severity}\.\*\* .+\n\n.+\n", sections.get(name, ""), flags=re.DOTALL):
            yield f"{PAGE}: {name} needs a section with **{severity}.** and its meaning, then a paragraph on what to do"
        for labels in re.findall(r"\b(?:by|on) \(([^)]*)\)", rule["expr"]):
            if not labels.startswith("namespace, job"):
                yield f"{RULES}: {name} mixes clusters: ({labels}) must begin with namespace, job"


def dashboard_problems(board):
    for panel in panels(board):
        name = f"{DASHBOARD}: {panel['title']}"
        if not panel.get("description") or not panel["fieldConfig"]["defaults"].get("unit"):
            yield f"{name} needs a description and a unit"
        for target in panel["targets"]:
            if panel["datasource"] != DATA_SOURCE or target.get("datasource", DATA_SOURCE) != DATA_SOURCE:
                yield f"{name} must use the data source {DATA_SOURCE}"
            if re.search(r"\b(or|vector|absent)\b", target["expr"]):
                yield f"{name} has a fallback, which would hide a wrong name"
            for metric, matchers in selectors(target["expr"]):
                if not matchers.startswith(ONE_CLUSTER):
                    yield f"{name} mixes clusters: {metric} needs {ONE_CLUSTER}"
    for one, other in itertools.combinations(board["panels"], 2):
        if one["id"] == other["id"] or cells(one) & cells(other):
            yield f"{DASHBOARD}: {one['title']} and {other['title']} share an id or a place"


def cells(panel):
    x, y, width, height = (panel["gridPos"][key] for key in "xywh")
    return set(itertools.product(range(x, x + width), range(y, y + height)))


def self_test():
    """Checks that accept everything would prove nothing."""
    rule = {"alert": "FlotteNew", "expr": "sum by (job) (up)", "labels": {"severity": "warning"}, "annotations": {}}
    tests = [{"alert_rule_test": [{"alertname": "FlotteTypo", "exp_alerts": []}]}]
    board = dashboard()
    panel = panels(board)[0] | {"description": "", "datasource": "mine", "targets": [{"expr": "flotte_nodes or vector(0)"}]}
    found = [*alert_problems([rule], tests, "### FlotteOld\n\nText.\n"), *dashboard_problems({"panels": [panel, panel]})]
    if len(set(found)) != 11:
        yield f"the self-test expects 11 problems, and found: {found}"


def main():
    tests = yaml.safe_load(read(TESTS))["tests"]
    problems = [*self_test(), *alert_problems(alerts(), tests, read(PAGE)), *dashboard_problems(dashboard())]
    for problem in problems:
        print(problem)
    return 1 if problems else 0


if __name__ == "__main__":
    sys.exit(main())
