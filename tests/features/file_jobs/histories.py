"""Random nights of files in the folder `in`. They can be given to any release.

Each generator yields the arguments of a night's run, and the lines that it must add, in order.
"""

import gzip
import itertools
import shutil
import time
from pathlib import Path

NIGHTS = 5
NAMES = ("due", "due.1", "due-2", "due_20240304", "app.log", "app.log.1", "app.2.log", "ü b#2", "Z")
ARCHIVES = (
    "{log}-2024030{n}",
    "old/{log}.2024-03-0{n}",
    "../archive/{log}-{n}",
    "{word}",
    "../{word}/x",
)


def _write(path, lines, mode="w"):
    time.sleep(0.01)  # the times of files advance in ticks
    path.parent.mkdir(parents=True, exist_ok=True)
    with path.open(mode) as stream:
        stream.writelines(f"{line}\n" for line in lines)
    return lines


def deliveries(rng):
    """Files that are overwritten or replaced, and that repeat or extend each other."""
    numbers = itertools.count()
    earlier = [[]]
    reuses_names = rng.random() < 0.6
    unused = rng.sample(NAMES, len(NAMES))
    for _ in range(NIGHTS - 1):
        names = rng.sample(unused[:3], rng.randint(1, 2))
        if not reuses_names:
            unused = [name for name in unused if name not in names]
        files = {}
        for name in names:
            start = rng.choice(earlier)
            earlier.append([*start, *itertools.islice(numbers, rng.randint(not start, 2))])
            path = Path("in", name)
            written = rng.choice([path, Path("in/_new")])
            files[path] = _write(written, earlier[-1])
            written.rename(path)
        order = rng.sample(list(files), len(files))
        unchanged = sorted(set(Path("in").iterdir()) - set(files))
        yield [*map(str, unchanged + order)], [line for path in order for line in files[path]]
        if rng.random() < 0.3:
            rng.choice(order).unlink()


def logs(rng):
    """A log that is rotated to any name, and may begin with the same line each time."""
    numbers = itertools.count(1)
    log = Path("in/web", rng.choice(["app.log", "current", "ü b"]))
    pattern = rng.choice(ARCHIVES)
    banner = rng.choice([[], [0]])
    lines = _write(log, banner)
    for night in range(1, NIGHTS + 1):
        yield ["in"], lines + _write(log, [next(numbers)], "a")
        lines = _write(log, list(itertools.islice(numbers, rng.randint(0, 2))), "a")
        if rng.random() < 0.8:
            word = "".join(rng.choices("abxyz", k=8))
            old = log.parent / pattern.format(log=log.name, n=night, word=word)
            old.parent.mkdir(exist_ok=True)
            rng.choice([shutil.move, shutil.copy, shutil.copy2])(log, old)
            if rng.random() < 0.5:
                Path(f"{old}.gz").write_bytes(gzip.compress(old.read_bytes()))
                if rng.random() < 0.5:
                    shutil.copystat(old, f"{old}.gz")
                old.unlink()
            lines += _write(log, banner)
