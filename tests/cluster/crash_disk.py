"""A disk image that can be copied to capture what would survive a power cut.

The disk is an ext4 file system in a file, mounted through a loop device. Data that has not been
flushed is not in the file. Use it only inside a sandbox, which unmounts the disk when it exits.
"""

import filecmp
from pathlib import Path

from tests.cluster.network_lab import run

SIZE_BYTES = 64 << 20
ATTEMPTS = 50


class CrashDisk:
    """A new ext4 image, mounted at `place`."""

    def __init__(self, image: Path, place: Path) -> None:
        self._image = image
        self.mount_point = place
        with image.open("wb") as file:
            file.truncate(SIZE_BYTES)
        run("mkfs.ext4", "-q", "-F", "-m", "0", str(image))
        mount(image, place)

    def copy_to(self, image: Path) -> None:
        """Copy the image as of a single instant. Processes that write to it must be paused."""
        for _ in range(ATTEMPTS):
            run("cp", "--sparse=always", str(self._image), str(image))
            # Kernel writeback can change the image during the copy, so retry until both match.
            if filecmp.cmp(self._image, image, shallow=False):
                return
        raise AssertionError(f"{self._image} kept changing while it was copied")


def mount(image: Path, place: Path) -> None:
    """Mount an image. This replays its journal, as after a power cut."""
    place.mkdir(parents=True, exist_ok=True)
    # By default ext4 commits every five seconds, which would leave almost nothing unflushed.
    run("mount", "-o", "loop,commit=600", str(image), str(place))
    lost_and_found = place / "lost+found"
    if lost_and_found.exists():
        lost_and_found.rmdir()


def unmount(place: Path) -> None:
    """Unmount an image. No process may still be using it."""
    run("umount", str(place))
