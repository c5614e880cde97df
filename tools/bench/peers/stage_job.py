"""The stage that `ringlog bench stages` runs, each time in a process of its own.

`ringlog worker` imports `stage`. As a program, this module runs `stage` in Quix Streams. Either
process prints the elapsed time and the CPU time from its first call until it has closed its client.
"""

import atexit
import sys
import time
from typing import Any

_began_s: list[float] = []


def stage(order: dict[str, Any]) -> dict[str, Any]:
    """Return the number of an order and the count of its items."""
    if not _began_s:
        _began_s.extend((time.perf_counter(), time.process_time()))
        atexit.register(_print_times)
    return {"number": order["number"], "count": len(order["items"])}


def _print_times() -> None:
    clock_s, cpu_s = _began_s
    sys.stdout.write(f"{time.perf_counter() - clock_s} {time.process_time() - cpu_s}\n")


def _run_quix_streams(address: str, source: str, output: str, guarantee: str, records: str) -> None:
    from quixstreams import Application  # type: ignore[import-not-found]  # only in the cache

    app = Application(
        address,  # with an address, the library does not contact Quix Cloud
        consumer_group=output,
        auto_offset_reset="earliest",
        processing_guarantee=guarantee,
        consumer_extra_config={"fetch.queue.backoff.ms": 10},
        loglevel="WARNING",
    )
    app.dataframe(app.topic(source)).apply(stage).to_topic(app.topic(output))
    app.run(count=int(records), collect=False)


if __name__ == "__main__":
    _run_quix_streams(*sys.argv[1:])
