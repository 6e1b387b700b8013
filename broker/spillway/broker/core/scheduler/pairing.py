"""Divides the work of a cluster's processes evenly among its dispatchers, so that each process
works with only one or two of them.

Leases and acknowledgements are cheap only if many share a frame. If every dispatcher worked with
every process, frames would get emptier as the cluster grows.

The processes of a zone lie on a line, each as long as its part of all work, and the zone's
dispatchers take equal pieces of that line, less what `merging` has set aside of each. What they
cannot carry goes to zones with dispatchers to spare. Each process works this out by itself. If two
disagree for a moment, the load is less even, but nothing else changes.
`runtime.leasing.stream_order` offers work in the resulting order.

A process's stretch of the line often overlaps the pieces of two dispatchers. Each destination has a
position on that stretch, which decides which dispatcher gets its work. Many destinations divide the
load evenly, but a few busy ones may all go to the same dispatcher. So in a large cluster, a
position moves along the stretch as leases are counted, and both dispatchers get their part.

In a small cluster, positions are fixed, because every further dispatcher of a destination opens its
own connections. In a large cluster, nearly all dispatchers have those connections anyway.

Check a change with `make sim-scale`, which shows the frames per copy in a large cluster.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Sequence
from typing import NamedTuple

# Traffic between zones costs money, so the dispatchers of a zone keep its work up to this many
# times the mean load.
ZONE_LOAD_MAX = 1.1
# Multiples of the golden ratio spread evenly between 0 and 1 even if there are only a few, which
# hashes do not.
GOLDEN_RATIO = 0.6180339887498949
# In a large cluster, a destination's position moves one step after this many leases. If the step
# leads to another dispatcher, messages wait until that one has been notified and has asked for
# them. So steps must be much rarer than leases.
STEP_LEASES = 32
# The number of steps after which a position is back where it began. A large demand takes several
# steps at once. Because this number is a prime, repeated demands of one size still visit all steps.
STEPS = 13


class Place(NamedTuple):
    """Says where a process lies on the line of its zone. All numbers are parts of the whole
    cluster's work."""

    zone: str
    start: float
    length: float
    zone_loads: Mapping[str, float]


def place_of(own: str, shards_led: Mapping[str, int], zones: Mapping[str, str]) -> Place:
    """Returns the place of a process, given how many shards each process leads and its zone. `own`
    must lead at least one."""
    total = sum(shards_led.values())
    zone_loads: defaultdict[str, float] = defaultdict(float)
    start = 0.0
    # Sorted, so that every process draws the same line.
    for process, shards in sorted(shards_led.items()):
        if process == own:
            start = zone_loads[zones[own]]
        zone_loads[zones[process]] += shards / total
    return Place(zones[own], start, shards_led[own] / total, dict(zone_loads))


def step_after(leases: int) -> int:
    """Returns a destination's step, from 0 to below STEPS, given its number of leases."""
    return leases // STEP_LEASES % STEPS


def position_of(revision: int, step: int) -> float:
    """Returns where a destination lies within the work of a process, from 0 to below 1."""
    return (revision * GOLDEN_RATIO + step / STEPS) % 1


def dispatchers_for(
    place: Place, position: float, zones: Sequence[str], capacities: Sequence[float]
) -> list[int]:
    """Returns the indexes of all dispatchers, in the order in which a process should offer them a
    destination's work.

    Args:
        place: where the process lies, from `place_of`.
        position: where the destination lies within the work of a process, from `position_of`.
        zones: the zone of each dispatcher. All processes must list the dispatchers in the same
            order.
        capacities: the part of each dispatcher that is free for this work. Not all may be 0.
    """
    first = _first_dispatcher(place, place.start + position * place.length, zones, capacities)
    # The fallbacks begin behind the first choice, so that processes do not all fall back on the
    # same one. Those that only merge come last, and of the others, those of the own zone first.
    others = [*range(first + 1, len(zones)), *range(first)]
    others.sort(key=lambda index: (not capacities[index], zones[index] != place.zone))
    return [first, *others]


def _first_dispatcher(
    place: Place, point: float, zones: Sequence[str], capacities: Sequence[float]
) -> int:
    """Returns the index of the dispatcher that takes a point on the line of the process's zone."""
    # The part of all work that each dispatcher, and each zone, would carry under an even load.
    total = sum(capacities)
    even_loads = [capacity / total for capacity in capacities]
    even_zone_loads: defaultdict[str, float] = defaultdict(float)
    for zone, load in zip(zones, even_loads, strict=True):
        even_zone_loads[zone] += load
    # The part of each zone's work that its own dispatchers carry.
    local_loads = {
        zone: min(load, ZONE_LOAD_MAX * even_zone_loads[zone])
        for zone, load in place.zone_loads.items()
    }
    # The second condition catches a point that rounding has put just beyond a zone without excess.
    if point < local_loads[place.zone] or local_loads[place.zone] == place.zone_loads[place.zone]:
        return _piece_at(
            point / local_loads[place.zone],
            [load * (zone == place.zone) for zone, load in zip(zones, even_loads, strict=True)],
        )

    # The excess of all zones forms another line, which the dispatchers divide by how far each is
    # below an even load.
    excess = {zone: load - local_loads[zone] for zone, load in place.zone_loads.items()}
    before = sum(load for zone, load in excess.items() if zone < place.zone)
    spare = [
        load and load * max(0.0, 1 - local_loads.get(zone, 0.0) / even_zone_loads[zone])
        for zone, load in zip(zones, even_loads, strict=True)
    ]
    return _piece_at((before + point - local_loads[place.zone]) / sum(excess.values()), spare)


def _piece_at(position: float, lengths: Sequence[float]) -> int:
    """Lays pieces end to end, and returns the index of the one at a position from 0 to 1."""
    left = position * sum(lengths)
    found = 0
    for index, length in enumerate(lengths):
        if length and left >= 0:
            left -= length
            found = index
    return found
