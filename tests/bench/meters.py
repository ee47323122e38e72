"""Counts the instructions, system calls and context switches of a running node. Each meter returns events per second, by name."""

import contextlib
import re
import shutil
import signal
import subprocess
import time
from collections import Counter
from collections.abc import Callable
from pathlib import Path

from brokers import START_S, Broker, CannotMeasure

Rates = dict[str, float]
# Gets a node, and the seconds to count for.
Meter = Callable[[Broker, float], Rates]
TRACEPOINT = "syscalls:sys_enter_"
# Valgrind runs one thread at a time. Without fair scheduling, a thread that spins can starve the others.
CALLGRIND = ["valgrind", "--tool=callgrind", "--fair-sched=yes", "--callgrind-out-file=callgrind.out", "--vgdb-prefix=./vgdb"]


def instructions(node: Broker, seconds: float) -> Rates:
    """The node must run under `CALLGRIND`."""
    # A node can stop for 0.2 s after `zero`, and then works in larger batches. So the interval lies between two dumps, which are quick.
    tell_callgrind(node, "zero")
    time.sleep(0.5)
    began = tell_callgrind(node, "dump")
    dumps(node)[-1].unlink()
    time.sleep(seconds)
    elapsed = tell_callgrind(node, "dump") - began
    with dumps(node)[-1].open(errors="replace") as lines:
        return {"instructions": next(int(line.split()[1]) for line in lines if line.startswith("totals:")) / elapsed}


def dumps(node: Broker) -> list[Path]:
    return sorted(node.directory.glob("callgrind.out.*"), key=lambda file: int(file.suffix[1:]))


def tell_callgrind(node: Broker, command: str) -> float:
    """Returns the time at which the command began. The node stops for `status`, so the command after it begins at once."""
    # With its own option for a timeout, vgdb holds the node for up to a second.
    words = ["timeout", str(START_S), "vgdb", f"--pid={node.pid}", "--vgdb-prefix=./vgdb", "--max-invoke-ms=0",
             "-c", "status", "-c", command]
    with subprocess.Popen(words, cwd=node.directory, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True) as vgdb:
        lines = {line: time.monotonic() for line in vgdb.stderr}
    began = [moment for line, moment in lines.items() if f"sending command {command}" in line]
    if vgdb.returncode or not began:
        raise CannotMeasure(f"vgdb {command}: {''.join(lines)}{node.log_tail()}")
    return began[0]


def system_call_meter() -> Meter:
    trial = ["perf", "stat", "-e", f"{TRACEPOINT}read", "true"]
    if shutil.which("perf") and subprocess.run(trial, check=False, capture_output=True).returncode == 0:
        return perf
    if shutil.which("strace"):
        return strace
    raise CannotMeasure("system calls need perf with access to tracepoints, or strace; install one with `apt install linux-perf strace`")


def perf(node: Broker, seconds: float) -> Rates:
    """Takes the difference of two readings, because perf needs a while to start its hundreds of counters."""
    command = ["perf", "stat", "-x", ";", "-e", f"{TRACEPOINT}*", "-p", str(node.pid), "-I", "500",
               "--interval-count", str(1 + max(1, round(2 * seconds)))]
    result = subprocess.run(["env", "LC_ALL=C", *command], check=False, capture_output=True, text=True)
    readings = re.findall(rf"^ *([\d.]+);(\d+);;{TRACEPOINT}(\w+)", result.stderr, re.MULTILINE)
    if result.returncode or not readings or readings[0][0] == readings[-1][0]:
        raise CannotMeasure(f"perf: {result.stderr[-1000:]}")
    first, last = float(readings[0][0]), float(readings[-1][0])
    rates = Counter()
    for moment, count, name in readings:
        if float(moment) > first:
            rates[name] += int(count) / (last - first)
    return rates


def strace(node: Broker, seconds: float) -> Rates:
    """Strace slows the node down. So its counts are not comparable with those of perf."""
    with subprocess.Popen(["strace", "-c", "-f", "-U", "name,calls", "-p", str(node.pid)], stderr=subprocess.PIPE, text=True) as process:
        try:
            if "attached" not in (line := process.stderr.readline()):
                raise CannotMeasure(line.strip())
            time.sleep(seconds)
        finally:
            process.send_signal(signal.SIGINT)
        table = re.findall(r"^(\w+) +(\d+)$", process.stderr.read(), re.MULTILINE)
    return {name: int(count) / seconds for name, count in table if name != "total"}


def switches(node: Broker, seconds: float) -> Rates:
    """Voluntary and forced switches, by the thread's name without its number. A thread that ends meanwhile is missed."""
    def read() -> Counter[tuple[str, str]]:
        counts = Counter()
        for task in Path(f"/proc/{node.pid}/task").iterdir():
            with contextlib.suppress(FileNotFoundError, ProcessLookupError):
                name = "main" if task.name == str(node.pid) else re.sub(r"-\d+$", "", (task / "comm").read_text().strip())
                counts[task.name, name] = sum(map(int, re.findall(r"ctxt_switches:\s+(\d+)", (task / "status").read_text())))
        return counts

    began, before = time.monotonic(), read()
    time.sleep(seconds)
    elapsed, rates = time.monotonic() - began, Counter()
    for (_, name), count in (read() - before).items():
        rates[name] += count / elapsed
    return rates
