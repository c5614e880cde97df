"""A virtual network for injecting faults, with one Linux network namespace for each broker.

Use it only inside a sandbox (see `sandbox`). The machine's own network is then unaffected, and the
virtual network disappears with the process. The calling process is on the network at `HUB`.
"""

import subprocess
from collections.abc import Iterable
from pathlib import Path
from types import TracebackType
from typing import Self

from tests.fixtures.waiting import until

HUB = "10.99.0.1"
UNUSED_MAC = "02:00:00:00:00:99"
"""A MAC address that no interface has. Packets sent to it are silently dropped."""
START_S = 10


def run(*words: str) -> None:
    """Run a command that must succeed."""
    done = subprocess.run(words, capture_output=True, text=True, check=False)
    assert done.returncode == 0, f"{' '.join(words)}: {done.stderr}"


class NetworkLab:
    """Numbered hosts that are connected to one bridge for the duration of a `with` block."""

    def __init__(self, hosts: Iterable[int]) -> None:
        self.hosts = tuple(hosts)
        self._holders: dict[int, subprocess.Popen[bytes]] = {}

    def __enter__(self) -> Self:
        run("ip", "link", "set", "lo", "up")
        run("ip", "link", "add", "switch", "type", "bridge", "forward_delay", "0")
        run("ip", "address", "add", f"{HUB}/24", "dev", "switch")
        run("ip", "link", "set", "switch", "up")
        try:
            for host in self.hosts:
                self._add(host)
        except BaseException:
            self._end()
            raise
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self._end()

    def address(self, host: int) -> str:
        """Return a host's IP address."""
        return f"10.99.0.{10 + host}"

    def enter(self, host: int) -> tuple[str, ...]:
        """Return the command prefix that runs a program in a host's namespace."""
        return ("nsenter", f"--net=/proc/{self._holders[host].pid}/ns/net", "--")

    def isolate(self, host: int) -> None:
        """Disconnect a host from the network."""
        run("ip", "link", "set", f"port{host}", "down")

    def separate(self, *hosts: int) -> None:
        """Block traffic between these hosts. All other hosts can still reach them."""
        for host in hosts:
            run("bridge", "link", "set", "dev", f"port{host}", "isolated", "on")

    def drop_one_way(self, sender: int, receiver: int) -> None:
        """Drop all packets from `sender` to `receiver`, but not in the other direction."""
        neighbour = (self.address(receiver), "dev", "eth0")
        what = ("ip", "neighbour", "replace", *neighbour, "lladdr", UNUSED_MAC, "nud", "permanent")
        run(*self.enter(sender), *what)

    def throttle(self, host: int, rate: str) -> None:
        """Limit a host's bandwidth in both directions to `rate`, such as `1mbit`."""
        queue = ("root", "tbf", "rate", rate, "burst", "32kbit", "latency", "400ms")
        run("tc", "qdisc", "replace", "dev", f"port{host}", *queue)
        run(*self.enter(host), "tc", "qdisc", "replace", "dev", "eth0", *queue)

    def heal(self) -> None:
        """Remove all partitions and bandwidth limits."""
        for host in self.hosts:
            port = f"port{host}"
            run("ip", "link", "set", port, "up")
            run("bridge", "link", "set", "dev", port, "isolated", "off")
            run(*self.enter(host), "ip", "neighbour", "flush", "nud", "permanent", "dev", "eth0")
            for where, device in (((), port), (self.enter(host), "eth0")):
                shown = subprocess.run(
                    (*where, "tc", "qdisc", "show", "dev", device), capture_output=True, check=True
                )
                if b" tbf " in shown.stdout:
                    run(*where, "tc", "qdisc", "delete", "dev", device, "root")

    def _add(self, host: int) -> None:
        holder = subprocess.Popen(("unshare", "--net", "sleep", "infinity"))
        self._holders[host] = holder
        space = Path(f"/proc/{holder.pid}/ns/net")
        ours = Path("/proc/self/ns/net").readlink()
        until(lambda: space.readlink() != ours, "a network namespace", timeout_s=START_S)
        cable = ("type", "veth", "peer", "name", "eth0", "netns", str(holder.pid))
        run("ip", "link", "add", f"port{host}", *cable)
        run("ip", "link", "set", f"port{host}", "master", "switch", "up")
        run(*self.enter(host), "ip", "address", "add", f"{self.address(host)}/24", "dev", "eth0")
        for device in ("lo", "eth0"):
            run(*self.enter(host), "ip", "link", "set", device, "up")

    def _end(self) -> None:
        for holder in self._holders.values():
            holder.kill()
            holder.wait()
        subprocess.run(("ip", "link", "delete", "switch"), check=False, capture_output=True)
