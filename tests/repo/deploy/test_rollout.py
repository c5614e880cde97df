"""The Kubernetes manifests and the rollout script, on a real control plane."""

import json
import subprocess

import pytest

from tests.cluster.sandbox import unavailable_reason
from tests.fixtures.waiting import WAIT_TIMEOUT_S, until
from tests.repo.deploy.containers import DEPLOY
from tests.repo.deploy.control_plane import ControlPlane

pytestmark = [pytest.mark.peers, pytest.mark.cluster]

BROKERS = ["ringlog-1", "ringlog-2", "ringlog-3"]
ROLLOUT = DEPLOY / "kubernetes-rollout.sh"


@pytest.fixture(scope="module")
def control_plane(tmp_path_factory):
    if reason := unavailable_reason():
        pytest.skip(reason)
    with ControlPlane(tmp_path_factory.mktemp("kubernetes")) as plane:
        plane.start()
        plane.kubectl("label", "namespace/default", "pod-security.kubernetes.io/warn=restricted")
        yield plane


@pytest.fixture
def plane(control_plane):
    """A control plane on which the manifests are applied, and three new brokers are ready."""
    manifests = [f"--filename={path}" for path in DEPLOY.glob("kubernetes*.yaml")]
    control_plane.kubectl("apply", "--validate=strict", "--warnings-as-errors", *manifests)
    control_plane.kubectl("delete", "pods", "--all")
    until(lambda: list(pods(control_plane)) == BROKERS, "all pods exist, although none is ready")
    for name in BROKERS:
        control_plane.set_ready(name)
    wait_for_healthy(control_plane, 3)
    return control_plane


def pods(plane):
    """Return the UID of each pod."""
    return {one["metadata"]["name"]: one["metadata"]["uid"] for one in plane.get("pods")["items"]}


def replaced(plane, before):
    return [name for name, uid in pods(plane).items() if uid != before[name]]


def wait_for_healthy(plane, count):
    until(lambda: plane.get("pdb/ringlog")["status"]["currentHealthy"] == count)


def change_template(plane, text):
    plane.kubectl("set", "env", "statefulset/ringlog", f"CHANGE={text}")


def test_a_rollout_restarts_one_broker_at_a_time(plane):
    before = pods(plane)
    change_template(plane, "one at a time")
    rollout = plane.spawn(ROLLOUT, "--namespace", "default", stdout=subprocess.PIPE)
    for number in (2, 1, 0):
        name = BROKERS[number]
        assert any(line.endswith(f"not ready: {name}\n") for line in rollout.stdout)
        assert replaced(plane, before) == BROKERS[number:]
        plane.set_ready(name)
    assert rollout.wait(WAIT_TIMEOUT_S) == 0
    assert plane.get("statefulset/ringlog")["status"]["updatedReplicas"] == 3


@pytest.mark.parametrize("down", ["ringlog-1", "ringlog-3"])
def test_no_ready_broker_stops_while_another_is_down(plane, down):
    plane.set_ready(down, False)
    wait_for_healthy(plane, 2)
    before = pods(plane)
    for attempt in ("a change that does not help", "another"):
        change_template(plane, f"{attempt} {down}")
        done = plane.run(ROLLOUT, ROLLOUT_TIMEOUT="4")
        assert done.returncode == 1
        assert f"restarting {down}" in done.stdout
        assert f"2 of 3 brokers are ready; not ready: {down}" in done.stderr
        assert replaced(plane, before) == [down]

    eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": "ringlog-2"}}
    path = "/api/v1/namespaces/default/pods/ringlog-2/eviction"
    drain = plane.run("kubectl", "create", "--raw", path, "-f", "-", stdin=json.dumps(eviction))
    assert "disruption budget" in drain.stderr


def test_a_broker_that_cannot_start_holds_back_no_other(plane):
    plane.set_ready("ringlog-1", False)
    before = pods(plane)
    plane.kubectl("delete", "pod", "ringlog-2", "ringlog-3")
    until(lambda: replaced(plane, before) == BROKERS[1:])


def test_a_rollout_repairs_brokers_that_all_fail_to_start(plane):
    for name in BROKERS:
        plane.set_ready(name, False, is_running=False)
    wait_for_healthy(plane, 0)
    before = pods(plane)
    change_template(plane, "the right address of ZooKeeper")
    done = plane.run(ROLLOUT, ROLLOUT_TIMEOUT="4")
    assert replaced(plane, before) == BROKERS, done.stderr


def test_a_broker_that_is_catching_up_keeps_running_while_another_is_down(plane):
    plane.set_ready("ringlog-1", False, is_running=False)
    plane.set_ready("ringlog-3", False)
    wait_for_healthy(plane, 1)
    before = pods(plane)
    change_template(plane, "while two are not ready")
    done = plane.run(ROLLOUT, ROLLOUT_TIMEOUT="4")
    assert (done.returncode, replaced(plane, before)) == (1, ["ringlog-1"])


def test_a_rollout_needs_the_disruption_budget(plane):
    before = pods(plane)
    change_template(plane, "without a budget")
    plane.kubectl("delete", "pdb/ringlog")
    done = plane.run(ROLLOUT)
    assert (done.returncode, replaced(plane, before)) == (1, [])
    assert "poddisruptionbudgets" in done.stderr
