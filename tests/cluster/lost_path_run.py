"""Drops all packets of a member's connection, which it must give up well before its silence.

Run it in a sandbox, with a folder as its argument.
"""

import io
import logging
import sys
from pathlib import Path

from ringlog.client import Admin, BatchProducer, Consumer
from ringlog.client.network.connections.zmq_transport import LOST_PATH, SILENT
from ringlog.tools.launch.broker_process import BrokerProcess
from tests.cluster.network_lab import NetworkLab, run
from tests.fixtures.waiting import until


def work(lab, address):
    log = io.StringIO()
    logging.basicConfig(stream=log, level=logging.DEBUG)
    with Admin(address) as admin:
        admin.create_topic("t", 1)
    with Consumer("t", group_id="g", bootstrap_servers=address) as member:
        run(*lab.enter(1), "ip", "address", "flush", "dev", "eth0")
        until(lambda: LOST_PATH in log.getvalue() or SILENT in log.getvalue())
        assert SILENT not in log.getvalue()
        run(*lab.enter(1), "ip", "address", "add", f"{lab.address(1)}/24", "dev", "eth0")
        with BatchProducer(address) as producer:
            producer.send_and_wait("t", b"after", timeout=60)
        assert until(lambda: member.poll(0.1))[0].value == b"after"


def main(folder):
    with NetworkLab([1]) as lab:
        program = (*lab.enter(1), sys.executable, "-m", "ringlog")
        address = f"{lab.address(1)}:5555"
        broker = BrokerProcess(folder, ["--insecure"], address=address, program=program)
        broker.start()
        try:
            work(lab, address)
        finally:
            broker.kill()


if __name__ == "__main__":
    main(Path(sys.argv[1]))
