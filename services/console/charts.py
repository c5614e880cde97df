"""The geometry of the overview's line charts and hash ring. Templates draw them as SVG."""

import functools
import math
from collections.abc import Sequence
from typing import NamedTuple

from ringlog.client.cluster_info import BrokerStatus
from ringlog.registry.placement.ring import broker_ring
from ringlog.services.console.overview import Point

_MIN_SPAN_S = 30
_RING_SIZE = 2**32


class Chart(NamedTuple):
    """Lines in a 100 by 100 box whose top is the value `top` and whose right edge is now."""

    lines: dict[str, str]
    """SVG points by the name of the `Point` field."""
    left: float
    """The x coordinate at which the lines start."""
    top: float
    span_s: float


class Share(NamedTuple):
    """A broker's part of the hash ring. Lengths are percentages of the circumference."""

    start: float
    """The sum of the shares of the brokers before it."""
    percent: float
    dashes: str
    """An SVG dash pattern that draws the arcs that the broker owns."""


def chart(history: Sequence[Point], *fields: str) -> Chart:
    """Lay out one line for each of the given fields of `Point`."""
    history = history[1:] or history  # the very first sample has no rates
    now_s = history[-1].time_s
    span_s = max(_MIN_SPAN_S, now_s - history[0].time_s)
    highest = max(2, *(getattr(point, field) for point in history for field in fields))
    magnitude = 10 ** math.floor(math.log10(highest))
    top = next(n * magnitude for n in (1, 2, 3, 4, 6, 8, 10) if n * magnitude >= highest)
    xs = [100 - 100 * (now_s - point.time_s) / span_s for point in history]
    lines = {
        field: " ".join(
            f"{x:.2f},{100 - 100 * getattr(point, field) / top:.2f}"
            for x, point in zip(xs, history, strict=True)
        )
        for field in fields
    }
    return Chart(lines, round(xs[0], 2), top, span_s)


def ring_shares(brokers: Sequence[BrokerStatus]) -> dict[int, Share]:
    """Return the shares by broker id. Brokers that are down get no new partitions, so have none."""
    live = [row for row in brokers if row.registered or row.connected]
    return _shares(tuple((row.broker_id, row.weight) for row in live))


@functools.lru_cache(maxsize=1)
def _shares(weights: tuple[tuple[int, int], ...]) -> dict[int, Share]:
    points = broker_ring(weights).points()
    if not points:
        return {}
    arcs: dict[int, list[tuple[float, float]]] = {broker_id: [] for broker_id, _ in weights}
    start = 0.0
    # A point owns the arc that ends at it. The first point also owns the arc after the last one.
    for point, owner in [*points, (_RING_SIZE, points[0][1])]:
        end = round(100 * point / _RING_SIZE, 3)
        arcs[owner].append((start, end))
        start = end
    shares, total = {}, 0.0
    for broker_id, owned in arcs.items():
        dashes, drawn = ["0"], 0.0
        for start, end in owned:
            dashes.append(f"{start - drawn:.3f} {end - start:.3f}")
            drawn = end
        percent = sum(end - start for start, end in owned)
        shares[broker_id] = Share(total, percent, " ".join([*dashes, "100"]))
        total += percent
    return shares
