"""Reads from /proc how much CPU time and memory a process uses."""
from __future__ import annotations

import os
import time
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

TICKS = os.sysconf("SC_CLK_TCK")


def cpu_seconds(pid: int) -> float:
    """Returns the CPU time that a process has used so far, in user and system mode."""
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / TICKS


def exact_cpu_seconds(pid: int) -> float:
    """Returns the same to the nanosecond, from the process's own clock (as clock_getcpuclockid names it)."""
    return time.clock_gettime(~pid << 3 | 2)


def tree_cpu_seconds(pids: Iterable[int], proc: Path = Path("/proc")) -> float:
    """Returns the CPU time of these processes and all their descendants so far, with all threads.

    Descendants that have ended count, too: the kernel adds their time to the parent that waited for them.
    """
    ticks: dict[int, int] = {}
    children: defaultdict[int, list[int]] = defaultdict(list)
    for pid in (int(path.name) for path in proc.iterdir() if path.name.isdigit()):
        try:
            fields = (proc / str(pid) / "stat").read_bytes().rpartition(b")")[2].split()
        except OSError:  # the process has just ended
            continue
        ticks[pid] = sum(map(int, fields[11:15]))
        children[int(fields[1])].append(pid)

    def total(pid: int) -> int:
        return ticks.get(pid, 0) + sum(map(total, children[pid]))

    return sum(map(total, pids)) / TICKS


class Used(NamedTuple):
    """Has what was counted in some time, and the CPU time of each process."""

    seconds: float
    count: int
    cpu: dict[str, float]

    @property
    def rate(self) -> int:
        """Returns the count in a second."""
        return round(self.count / self.seconds)

    def us(self, *names: str) -> float:
        """Returns the CPU time of these processes for each one counted. Raises RuntimeError if there was none."""
        if not self.count:
            raise RuntimeError("nothing was done in the counted time")
        return round(sum(self.cpu[name] for name in names) / self.count * 1e6, 1)


def meter(pids: Mapping[str, int], count: Callable[[], int] = int, cpu: Callable[[int], float] = exact_cpu_seconds) -> Callable[[], Used]:
    """Returns a function that says what has been used since now."""
    start, first, before = time.monotonic(), count(), {name: cpu(pid) for name, pid in pids.items()}
    return lambda: Used(time.monotonic() - start, count() - first, {name: cpu(pid) - before[name] for name, pid in pids.items()})


def own_and_children_cpu_seconds(pid: int) -> tuple[float, float]:
    """Returns the CPU time so far of a process, and of its descendants."""
    whole, own = tree_cpu_seconds([pid]), cpu_seconds(pid)
    return own, max(0.0, whole - own)


def children_of(pid: int) -> list[int]:
    """Returns the processes that the main thread of a process has started."""
    return [int(child) for child in Path(f"/proc/{pid}/task/{pid}/children").read_text().split()]


def machine_seconds() -> dict[str, float]:
    """Returns what all cores have done so far, in seconds: `busy` with any process, `idle` (also while they wait for a disk), or `stolen`
    by the host of a virtual machine."""
    user, nice, system, idle, wait, irq, softirq, stolen = (
        int(x) / TICKS for x in Path("/proc/stat").read_text().splitlines()[0].split()[1:9])
    return {"busy": user + nice + system + irq + softirq, "idle": idle + wait, "stolen": stolen}


def rss_bytes(pid: int) -> int:
    """Returns the resident memory of a process. Raises ValueError if it has just ended."""
    for line in Path(f"/proc/{pid}/status").read_text().splitlines():
        if line.startswith("VmRSS:"):
            return int(line.split()[1]) * 1024
    raise ValueError(f"process {pid} has no VmRSS")


def peak_rss_bytes(pid: int) -> int:
    """Returns the most resident memory that a process has had."""
    return int(Path(f"/proc/{pid}/status").read_text().partition("VmHWM:")[2].split()[0]) * 1024


def forget_peak_rss(pid: int) -> None:
    """Lets that peak count from now on."""
    Path(f"/proc/{pid}/clear_refs").write_text("5")


def tree_bytes(directory: Path) -> int:
    """Returns the size of all files below a directory. Files may come and go meanwhile."""
    total = 0
    for path in directory.rglob("*"):
        with suppress(FileNotFoundError):
            total += path.stat().st_size
    return total


def pss_bytes(pid: int) -> int:
    """Returns the resident memory of a process, with shared pages divided among those that share them."""
    lines = Path(f"/proc/{pid}/smaps_rollup").read_text().splitlines()
    return next(int(line.split()[1]) * 1024 for line in lines if line.startswith("Pss:"))


def settled_rss(pid: int, rest: float = 12.0, seconds: float = 45.0) -> int:
    """Waits until resident memory changes by less than 1 % in `rest` seconds, or for `seconds` at most, and returns it.

    A broker returns memory to the system some seconds after its last work, so measuring at once would be too early.
    """
    deadline = time.monotonic() + seconds
    since, base = time.monotonic(), rss_bytes(pid)
    while (now := time.monotonic()) < deadline and now - since < rest:
        time.sleep(0.5)
        rss = rss_bytes(pid)
        if abs(rss - base) > 0.01 * base:
            since, base = time.monotonic(), rss
    return rss_bytes(pid)
