"""A real Kubernetes control plane without nodes, on the loopback of its own network namespace.

No container runs. A test plays the kubelet by setting the status of the pods. The programs are
installed with micromamba on first use.
"""

import json
import os
import subprocess
from contextlib import ExitStack

from ringlog.tools.launch.peer_servers import cached, run
from ringlog.tools.launch.signals import child_preexec_fn
from tests.fixtures.certificates import make_certificate
from tests.fixtures.waiting import until

VERSION = "1.34"
SERVER = "https://127.0.0.1:6443"
ETCD = "http://127.0.0.1:2379"
ETCD_PEER = "http://127.0.0.1:2380"


def _install(folder):
    packages = ("etcd", f"kubernetes-server={VERSION}", f"kubernetes-client={VERSION}")
    run("micromamba", "create", "-qy", "-p", folder, "-cconda-forge", *packages)


class ControlPlane(ExitStack):
    """Runs etcd, the API server, and the controllers of StatefulSets and disruption budgets."""

    def __init__(self, folder):
        super().__init__()
        self._folder = folder
        self._inside = ()
        programs = cached(f"kubernetes-{VERSION}", _install) / "bin"
        self._environment = {
            "PATH": f"{programs}:{os.environ['PATH']}",
            "HOME": str(folder),
            "KUBECONFIG": str(folder / "kubeconfig"),
        }

    def start(self):
        hold = "ip link set lo up && echo up && exec sleep infinity"
        holder = self.spawn("unshare", "--net", "sh", "-c", hold, stdout=subprocess.PIPE)
        assert holder.stdout.readline() == "up\n"
        self._inside = ("nsenter", f"--net=/proc/{holder.pid}/ns/net")
        certificate, key = make_certificate(self._folder)
        self._write_credentials(certificate)
        run("openssl", "genrsa", "-out", self._folder / "accounts.pem", "2048")
        self._serve(
            "etcd",
            f"--listen-client-urls={ETCD}",
            f"--advertise-client-urls={ETCD}",
            f"--listen-peer-urls={ETCD_PEER}",
            f"--initial-advertise-peer-urls={ETCD_PEER}",
            f"--initial-cluster=default={ETCD_PEER}",
        )
        self._serve(
            "kube-apiserver",
            f"--etcd-servers={ETCD}",
            "--bind-address=127.0.0.1",
            "--advertise-address=127.0.0.1",
            "--endpoint-reconciler-type=none",
            f"--tls-cert-file={certificate}",
            f"--tls-private-key-file={key}",
            "--token-auth-file=tokens",
            "--service-account-key-file=accounts.pem",
            "--service-account-signing-key-file=accounts.pem",
            f"--service-account-issuer={SERVER}",
            "--service-cluster-ip-range=192.0.2.0/24",
            "--disable-admission-plugins=ServiceAccount",
        )
        until(lambda: self.run("kubectl", "get", "service/kubernetes").returncode == 0)
        self._serve(
            "kube-controller-manager",
            "--kubeconfig=kubeconfig",
            "--controllers=statefulset,disruption",
            "--leader-elect=false",
            "--secure-port=0",
        )

    def spawn(self, *words, **options):
        """Start a program in the namespace. It is killed at the end of the `with` block."""
        process = subprocess.Popen(
            [*self._inside, *words],
            cwd=self._folder,
            env=self._environment,
            text=True,
            preexec_fn=child_preexec_fn(),  # noqa: PLW1509 no locks
            **options,
        )
        self.enter_context(process)
        self.callback(process.kill)
        return process

    def run(self, *words, stdin="", **variables):
        return subprocess.run(
            [*self._inside, *words],
            env=self._environment | variables,
            input=stdin,
            capture_output=True,
            text=True,
            check=False,
        )

    def kubectl(self, *words):
        done = self.run("kubectl", *words)
        assert done.returncode == 0, done.stderr
        return done.stdout

    def get(self, what):
        return json.loads(self.kubectl("get", what, "-ojson"))

    def set_ready(self, pod, is_ready=True, *, is_running=True):
        """Set the status of a pod. If its broker is not running, it waits for another start."""
        running = {"running": {"startedAt": "2026-01-05T09:30:00Z"}}
        state = running if is_running else {"waiting": {"reason": "CrashLoopBackOff"}}
        status = {
            "phase": "Running",
            "conditions": [{"type": "Ready", "status": str(is_ready)}],
            "containerStatuses": [{"name": "broker", "state": state}],
        }
        patch = json.dumps({"status": status})
        self.kubectl("patch", "pod", pod, "--subresource=status", "--type=merge", "-p", patch)

    def _serve(self, program, *options):
        with (self._folder / f"{program}.log").open("w") as log:
            self.spawn(program, *options, stdout=log, stderr=log)

    def _write_credentials(self, certificate):
        (self._folder / "tokens").write_text("secret,test,1,system:masters\n")
        cluster = {"server": SERVER, "certificate-authority": str(certificate)}
        config = {
            "current-context": "test",
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
            "clusters": [{"name": "test", "cluster": cluster}],
            "users": [{"name": "test", "user": {"token": "secret"}}],
        }
        (self._folder / "kubeconfig").write_text(json.dumps(config))
