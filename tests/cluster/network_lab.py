"""A switch with one host for each broker, whose cables can be cut: network namespaces of Linux.

Only for a process in a network namespace of its own (`sandbox`): nothing of the machine is touched,
and all of it is gone with that process. Whoever made the lab is a host, too, at `HUB`.
"""

import subprocess
from collections.abc import Iterable
from pathlib import Path
from types import TracebackType
from typing import Self

from tests.fixtures.waiting import until

HUB = "10.99.0.1"
NOBODY = "02:00:00:00:00:99"
"""An address that no card has: what is sent there is lost without a word."""
START_S = 10


def run(*words: str) -> None:
    """Run a command that must succeed."""
    done = subprocess.run(words, capture_output=True, text=True, check=False)
    assert done.returncode == 0, f"{' '.join(words)}: {done.stderr}"


class NetworkLab:
    """Hosts by number, all connected, inside a `with`."""

    def __init__(self, hosts: Iterable[int]) -> None:
        """Nothing is made yet."""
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
        """Its IP address."""
        return f"10.99.0.{10 + host}"

    def enter(self, host: int) -> tuple[str, ...]:
        """Words that run the command behind them on that host."""
        return ("nsenter", f"--net=/proc/{self._holders[host].pid}/ns/net", "--")

    def isolate(self, host: int) -> None:
        """Pull its cable."""
        run("ip", "link", "set", f"port{host}", "down")

    def separate(self, *hosts: int) -> None:
        """Let these not reach one another; everybody else reaches them."""
        for host in hosts:
            run("bridge", "link", "set", "dev", f"port{host}", "isolated", "on")

    def silence(self, sender: int, receiver: int) -> None:
        """Lose what one sends to another; the way back works."""
        neighbour = (self.address(receiver), "dev", "eth0")
        what = ("ip", "neighbour", "replace", *neighbour, "lladdr", NOBODY, "nud", "permanent")
        run(*self.enter(sender), *what)

    def narrow(self, host: int, rate: str) -> None:
        """Let no more than that through, each way: `1mbit`."""
        queue = ("root", "tbf", "rate", rate, "burst", "32kbit", "latency", "400ms")
        run("tc", "qdisc", "replace", "dev", f"port{host}", *queue)
        run(*self.enter(host), "tc", "qdisc", "replace", "dev", "eth0", *queue)

    def heal(self) -> None:
        """Connect all again, at full speed."""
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
        until(lambda: space.readlink() != ours, "a network namespace", patience_s=START_S)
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
