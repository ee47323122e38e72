"""Runs `flotte bench` for the measurements, and collects the faults that it reports."""

import argparse
import contextlib
import json
import resource
import shutil
import signal
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import NamedTuple, Optional

from brokers import CannotMeasure

# A new broker, or one that was just under load, gets this long before its memory is read.
SETTLE_S = 3
TOPIC = "bench"
FAULTS = ["lost", "damaged", "duplicates", "reordered"]


class Figure(NamedTuple):
    """One value of one round. A run fails beyond a limit (`most`, `least`), but not short of a goal."""

    title: str
    unit: str
    value: float
    most: Optional[float] = None
    least: Optional[float] = None
    # An upper bound, unless the figure has a `least`.
    goal: Optional[float] = None
    # The two values that a ratio or a difference was made of, or only the peer's value.
    own: Optional[float] = None
    other: Optional[float] = None


class Timing(NamedTuple):
    """The CPU time, the latency and the rate of an operation."""

    cpu_us: float
    median_ms: float
    p99_ms: float
    per_s: float

    @classmethod
    def of(cls, step: dict) -> "Timing":
        """Reads a step of a report."""
        if not step["cpu_us_each"] or not step["latency_us"]:
            raise CannotMeasure("the load was too small to be measured")
        return cls(step["cpu_us_each"], step["latency_us"]["p50"] / 1000, step["latency_us"]["p99"] / 1000, step["per_s"])


class Side(NamedTuple):
    """The brokers whose CPU time counts, those of the subscribers (default: all), and those of the publishers (default: the same)."""

    members: list
    subscribe_at: Optional[list] = None
    publish_to: Optional[list] = None

    def arguments(self, prefix):
        addresses = [each.addr for each in self.subscribe_at or self.members]
        words = ["--versus", ",".join(addresses)] if prefix else [*addresses, *self.members[0].over()]
        words += [f"--{prefix}pid", ",".join(str(pid) for each in self.members for pid in each.pids)]
        if self.publish_to:
            words += [f"--{prefix}publish-to", ",".join(each.addr for each in self.publish_to)]
        return words


class Bench:
    """The settings of a run. A measurement is a function of it that runs one round and returns its figures."""

    def __init__(self, args):
        self.broker, self.peer, self.program = args.broker, args.peer, args.load
        self.seconds, self.scale = args.seconds, args.scale
        self.faults = []

    def scaled(self, count):
        return max(1, round(count * self.scale))

    def against_peer(self, figure):
        """Limits and goals that compare with a peer were set for mosquitto."""
        return figure if Path(self.peer).name == "mosquitto" else figure._replace(most=None, goal=None)

    def load(self, options, *sides):
        """The reports of one load on one broker or cluster, or on two in turns."""
        with self.start(options, *sides) as running:
            return running.reports()

    @contextlib.contextmanager
    def start(self, options, *sides):
        """Like `load`, in the background. A side is a `Side` or one broker."""
        sides = [side if isinstance(side, Side) else Side([side]) for side in sides]
        scenario, *options = options.split()
        command = [self.program, "bench", scenario]
        for side, prefix in zip(sides, ("", "versus-")):
            command += side.arguments(prefix)
        if login := max(side.members[0].login for side in sides):
            command += ["-u", login[0], "-P", login[1]]
        # The brokers are thrown away, so nothing needs to be removed from them.
        command += [*options, "--json", "--keep", "--patience", "30"]
        if "--topic" not in options:
            command += ["--topic", TOPIC]
        with tempfile.NamedTemporaryFile() as log, subprocess.Popen(command, stdout=subprocess.PIPE, stderr=log) as process:
            try:
                yield Running(self, process, Path(log.name), sides)
            finally:
                process.kill()


class Running(NamedTuple):
    """A process of `flotte bench`."""

    bench: Bench
    process: subprocess.Popen
    log: Path
    sides: list

    def wait_for(self, text):
        """Waits for a line of progress, or for the end of the process."""
        self.sides[0].members[0].wait_until(lambda: text in self.log.read_text() or self.process.poll() is not None)

    def stop(self):
        self.process.send_signal(signal.SIGINT)
        return self.reports()

    def reports(self):
        result = json.loads(self.process.communicate()[0] or "{}")
        faults = []
        for side, report in zip(self.sides, result.get("brokers", [])):
            who, counts = Path(side.members[0].program).name, report["messages"] or {}
            found = [what for what in FAULTS if counts.get(what) and (what, result["qos"]) != ("duplicates", 1)]
            faults += [f"{side.members[0].program}: {counts[what]} {what}" for what in found]
            for name, step in list(report["steps"].items())[-1:]:
                progress(f"  {who} {result['scenario']}, {name}: {step['per_s']:.0f}/s, {step['cpu_us_each']} us of CPU each")
        if self.process.returncode and not (self.process.returncode == 1 and faults):
            logs = "".join(f"\n{each.program}: {each.log_tail()}" for side in self.sides for each in side.members)
            raise CannotMeasure(f"{' '.join(self.process.args)}:\n{self.log.read_text().strip()}{logs}")
        self.bench.faults += faults
        return result["brokers"]


def ratio(title, unit, values, most=None, goal=None):
    own, other = values
    if not own or not other:
        raise CannotMeasure(f"{title}: the load was too small to be measured")
    return Figure(title, unit, own / other, most, goal=goal, own=own, other=other)


def cpu_ratio(title, reports, step="deliver", most=None, goal=None):
    """The CPU time for an operation at the first broker, divided by that at the second."""
    return ratio(title, "CPU ratio", [report["steps"][step]["cpu_us_each"] for report in reports], most, goal)


def program(given: str) -> str:
    if (found := shutil.which(given)) is None:
        raise argparse.ArgumentTypeError(f"there is no program {given}")
    return str(Path(found).absolute())


def require_disk() -> None:
    found = subprocess.check_output(["df", "--output=source,fstype", tempfile.gettempdir()], text=True)
    disk, kind = found.split()[-2:]
    if kind == "tmpfs":
        raise CannotMeasure(f"{tempfile.gettempdir()} is a tmpfs: set TMPDIR to a directory on a disk")
    progress(f"data directories: {kind} on {disk}")


def allow_open_files() -> None:
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))


def progress(line):
    print(line, file=sys.stderr, flush=True)
