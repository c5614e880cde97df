"""A Pulsing program's queue reaches another process, or the program is told why it may not."""

import pytest

from tests.features.queue.queues import install
from tests.fixtures.processes import run_program

PROGRAM = """
import asyncio, pkgutil, sys, warnings
import ringlog as pul

warnings.simplefilter("ignore")
address, folder, backend, role = sys.argv[1:]
class InProcess(pul.queue.MemoryBackend): ...
if backend:
    pul.queue.register_backend("persisting", pkgutil.resolve_name(backend))

async def main():
    await pul.init(address)
    options = {"backend": "persisting", "storage_path": folder}
    if role == "write":
        writer = await pul.queue.write("samples", **options)
        await writer.put([{"id": number} for number in range(10)])
        await writer.flush()
    else:
        print(len(await (await pul.queue.read("samples", **options)).get()))
    await pul.shutdown()

asyncio.run(main())
"""
REAL = pytest.param("persisting.queue:PersistingBackend", 10, marks=pytest.mark.peers)


@pytest.mark.parametrize(("backend", "count"), [("", 10), ("__main__:InProcess", 0), REAL])
def test_a_registered_backend_warns_each_process(broker, tmp_path, monkeypatch, backend, count):
    if backend.startswith("persisting"):
        install("pylance==15.0.0", "lance", monkeypatch)
        monkeypatch.setenv("PIP_NO_DEPS", "1")  # only its tensors need PyTorch
        install("persisting==0.3.0", "persisting", monkeypatch)
    for role in ("write", "read"):
        done = run_program(PROGRAM, broker.address, str(tmp_path / "rows"), backend, role)
        assert done.returncode == 0, done.stderr
        assert done.stderr.count("delete this call of register_backend") == bool(backend)
        assert done.stderr.count("may see none of these records") == bool(backend)
    assert int(done.stdout) == count
