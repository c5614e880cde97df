"""The compiled read from the page cache gives what Python reads, or declines."""

import os
import random
import sys
import tempfile

from ringlog import speedups


def fuzz(rounds, seed=0):
    rng = random.Random(seed)
    with tempfile.TemporaryFile(buffering=0) as file:
        file.write(rng.randbytes(200_000))
        for _ in range(rounds):
            size, position = rng.choice((1, 4096, 100_000)), rng.randrange(220_000)
            found = speedups.read_cached(file.fileno(), size, position)
            if position + size > 200_000:
                assert found is None
            else:  # a file system need not support the flag
                assert found in {None, os.pread(file.fileno(), size, position)}


def test_a_read_is_whole_or_declined():
    fuzz(200)
    assert speedups.read_cached(2**30, 10, 0) is None


if __name__ == "__main__":  # for the run under the sanitizer
    fuzz(int(sys.argv[1]), int(sys.argv[2]))
