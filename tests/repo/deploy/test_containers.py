"""The image, the Compose file and the Kubernetes manifests start brokers and consoles that work."""

import os
import re
import shlex
import ssl
import subprocess
import sys
from pathlib import Path

import confluent_kafka
import httpx
import pytest
import yaml

from ringlog.broker.config.broker import ConfigError
from ringlog.broker.config.sources import build_config
from ringlog.client import Admin
from ringlog.tools.cli import broker, console
from tests.fixtures.broker import InProcessBroker
from tests.fixtures.certificates import make_certificate
from tests.fixtures.paths import ROOT
from tests.fixtures.processes import environment, ringlog
from tests.fixtures.waiting import WAIT_TIMEOUT_S, until
from tests.repo.deploy.containers import (
    DEPLOY,
    DOCKERFILE,
    IMAGE_ENVIRONMENT,
    MANIFESTS,
    LocalHost,
    compose_containers,
    image_container,
    kubernetes_containers,
)


@pytest.mark.parametrize("read", [compose_containers, kubernetes_containers])
def test_settings_are_accepted_with_their_real_addresses(read):
    *brokers, web = read()
    for number, one in enumerate(brokers, start=1):
        given = broker.command.make_context("broker", one.arguments[1:]).params
        flags = {name: value for name, value in given.items() if value}
        config = build_config(environment=one.variables, flags=flags)
        assert (config.broker_id, config.advertise) == (number, f"{one.names[-1]}:5555")
    given = console.command.make_context("console", web.arguments[1:]).params
    assert given["insecure"] or given["tls_certificate"]
    assert given["listen"] == "0.0.0.0:8080"


def test_image_build_has_its_compiler_and_its_extras():
    assert "!setup.py" in (DEPLOY / "Dockerfile.dockerignore").read_text().split()
    assert "slim" not in re.search(r"FROM (\S+) AS build", DOCKERFILE)[1]
    extras = set(re.search(r"/source\[(.*)\]", DOCKERFILE)[1].split(","))
    assert extras == {"console", "s3", "schemas"}


def test_image_compiles_the_standard_library_while_it_may_write():
    last_stage = DOCKERFILE.rpartition("\nFROM ")[2]
    assert "compileall.compile_dir" in last_stage.partition("\nUSER ")[0]


def test_image_lets_group_0_write_to_the_data_directory():
    assert "-g 0 -m 0775 /var/lib/ringlog" in DOCKERFILE.partition("\nVOLUME ")[0]


def test_services_and_budget_select_their_pods():
    for kind, name in (("StatefulSet", "ringlog"), ("Deployment", "ringlog-console")):
        workload, service = MANIFESTS[kind, name]["spec"], MANIFESTS["Service", name]["spec"]
        pod = workload["template"]
        assert service["selector"] == workload["selector"]["matchLabels"]
        assert service["selector"] == pod["metadata"]["labels"]
        ports = [port["containerPort"] for port in pod["spec"]["containers"][0]["ports"]]
        assert [port["port"] for port in service["ports"]] == ports
    budget = MANIFESTS["PodDisruptionBudget", "ringlog"]["spec"]
    assert budget["selector"] == MANIFESTS["StatefulSet", "ringlog"]["spec"]["selector"]


def test_only_ports_with_a_login_are_open_to_all_pods():
    policy, brokers = (
        MANIFESTS[kind, "ringlog"]["spec"] for kind in ("NetworkPolicy", "StatefulSet")
    )
    assert policy["podSelector"] == brokers["selector"]
    is_open = {
        one["port"]: "from" not in rule for rule in policy["ingress"] for one in rule["ports"]
    }
    ports = brokers["template"]["spec"]["containers"][0]["ports"]
    found = {one["name"]: is_open[one["containerPort"]] for one in ports}
    assert found == {"clients": True, "kafka": True, "peers": False, "metrics": False}


@pytest.mark.peers
@pytest.mark.parametrize("version", ["1.32", "1.37"])
def test_manifests_match_the_kubernetes_schemas(version):
    from kubernetes_validate import ValidationError, validate

    for manifest in MANIFESTS.values():
        assert validate(manifest, version, strict=True) == version
        misspelled = manifest | {"spec": manifest["spec"] | {"replica": 1}}
        with pytest.raises(ValidationError):
            validate(misspelled, version, strict=True)


@pytest.mark.cluster
def test_image_runs_a_standalone_broker(tmp_path):
    container = image_container()
    with LocalHost(tmp_path, [container]) as host:
        assert not is_healthy(host, container)
        start_all(host, [container])
        output_of("topic", "create", "orders", "-b", host.address("image", 5555))


@pytest.mark.cluster
def test_image_prints_the_manuals_command_for_a_published_port(tmp_path):
    container = image_container()
    with LocalHost(tmp_path, [container]) as host:
        [process] = start_all(host, [container])
        process.terminate()
        log = process.communicate()[1].decode()
        port = host.address("image", 5555).rpartition(":")[2]
    [command] = re.findall(r'docker run [^"]*', log.replace(port, "5555"))
    published, arguments = command.split(" ringlog ")
    page = (ROOT / "docs/operations/kubernetes.md").read_text()
    assert published.removeprefix("docker run") in page
    assert f"ringlog {arguments}\n" in page

    given = broker.command.make_context("broker", arguments.split()[1:]).params
    flags = {name: value for name, value in given.items() if value}
    assert build_config(environment=IMAGE_ENVIRONMENT, flags=flags).listen == "0.0.0.0:5555"
    with pytest.raises(ConfigError, match="no authentication"):
        build_config(environment=IMAGE_ENVIRONMENT, flags=flags | {"insecure": None})


def test_only_the_images_broker_explains_its_port_and_keys_replace_insecure(tmp_path, caplog):
    output_of("keys", "init", tmp_path)
    keys = {"broker_key": str(tmp_path / "broker.key")}
    with InProcessBroker(tmp_path, **keys):
        assert "docker run" not in caplog.text
    with InProcessBroker(tmp_path, in_container=True, **keys):
        assert "docker run" in caplog.text
    assert "--insecure" not in caplog.text


@pytest.mark.cluster
def test_compose_file_serves_both_protocols_and_the_console(tmp_path, zookeeper):
    containers = compose_containers()
    with LocalHost(tmp_path, containers, zookeeper.hosts) as host:
        processes = start_all(host, containers)
        exchange_records(host, "broker1", [], {})
        with httpx.Client(trust_env=False, timeout=WAIT_TIMEOUT_S) as web:
            url = f"http://{host.address('console', 8080)}/topics"
            until(lambda: "orders" in web.get(url).text, "the console lists the topic")
        stop_all(processes[:-1])


@pytest.fixture
def check_cluster(tmp_path, zookeeper):
    """Run tools/check_cluster on the Compose file's brokers, and restart one as the test says."""
    *containers, _ = compose_containers()
    chosen = tmp_path / "chosen"
    restart = 'echo "$1" > new; mv new chosen; while [ -e chosen ]; do sleep 0.1; done'
    shell = environment(PATH=f"{Path(sys.executable).parent}:{os.environ['PATH']}")
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
    with LocalHost(tmp_path, containers, zookeeper.hosts) as host:
        processes = start_all(host, containers)
        servers = ",".join(host.address(f"broker{number}", 6555) for number in (1, 2, 3))

        def run(*arguments, stops, starts):
            command = [ROOT / "tools/check_cluster", servers, restart, *arguments]
            with subprocess.Popen(command, cwd=tmp_path, env=shell, **pipes) as script:
                until(lambda: chosen.exists() or script.poll() is not None, timeout_s=150)
                assert chosen.exists(), script.stdout.read()
                index = int(chosen.read_text()) - 1
                try:
                    if stops:
                        stop_all([processes[index]])
                    if starts:
                        start_all(host, [containers[index]])
                finally:
                    chosen.unlink()
                output, _ = script.communicate()
            return script.returncode, output

        yield run


@pytest.mark.cluster
def test_the_workflows_script_runs_the_four_jobs_through_a_restart(check_cluster):
    code, output = check_cluster(stops=True, starts=True)
    assert code == 0, output
    assert "processed 9,999 orders" in output
    assert "1 dead letter" in output
    assert "10,000 of 10,000 orders: none lost, none duplicated" in output


@pytest.mark.cluster
def test_the_workflows_script_fails_if_the_broker_stays_down(check_cluster):
    code, output = check_cluster("0", stops=True, starts=False)
    assert code == 1, output
    assert "AT RISK" in output
    assert "the cluster is not healthy after 0 s" in output


@pytest.mark.cluster
def test_the_workflows_script_fails_if_the_broker_did_not_restart(check_cluster):
    code, output = check_cluster(stops=False, starts=False)
    assert code == 1, output
    assert "did not restart" in output


def test_the_scripts_replay_fails_if_an_order_is_missing(broker):
    def step(name, *numbers):
        module = [sys.executable, "-P", "-m", "ringlog.tools.quickstart_steps"]
        command = [*module, name, broker.address, "orders", *numbers]
        return subprocess.run(command, capture_output=True, text=True, check=False)

    output_of("topic", "create", "orders", "-b", broker.address)
    assert step("ingest", "1", "11").returncode == 0
    replay = step("replay", "10")
    assert replay.returncode == 1
    assert "expected 0 missing orders, but found 1" in replay.stderr


def test_the_workflow_restarts_the_compose_files_brokers_at_their_published_ports():
    steps = yaml.safe_load((ROOT / ".github/workflows/ci.yml").read_text())["jobs"]["compose"]
    [line] = [one["run"] for one in steps["steps"] if "check_cluster" in one.get("run", "")]
    _, servers, restart = shlex.split(line)
    services = yaml.safe_load((DEPLOY / "compose.yaml").read_text())["services"]
    for number, address in enumerate(servers.split(","), start=1):
        name = restart.removeprefix("docker compose restart ").replace(r"\$1", str(number))
        assert f"{address}:6555" in services[name]["ports"]


@pytest.mark.cluster
def test_manifests_serve_both_protocols_and_the_console_with_keys(tmp_path, zookeeper):
    output_of("keys", "init", tmp_path)
    certificate, key = make_certificate(tmp_path)
    secrets = {
        "ringlog-keys": {
            name: (tmp_path / name).read_bytes() for name in ("broker.key", "zookeeper.auth")
        },
        "ringlog-tls": {
            "tls.crt": Path(certificate).read_bytes(),
            "tls.key": Path(key).read_bytes(),
        },
    }
    containers, admin_key = kubernetes_containers(), tmp_path / "admin.key"
    with LocalHost(tmp_path, containers, zookeeper.hosts, secrets) as host:
        processes = start_all(host, containers)
        address = host.address("ringlog-1.ringlog", 5555)
        as_admin = ("--credentials", admin_key, "-b", address)
        output_of("user", "add", "shop", "--out", tmp_path / "shop.key", *as_admin)
        output_of("acl", "allow", "shop", "--topic", "orders", "--group", "shop",
                  "--operations", "all", *as_admin)  # fmt: skip
        with Admin(address, credentials=str(admin_key)) as admin:
            admin.set_password("shop", "a long password")
        login = {
            "security.protocol": "SASL_SSL",
            "ssl.ca.location": certificate,
            "sasl.mechanism": "SCRAM-SHA-512",
            "sasl.username": "shop",
            "sasl.password": "a long password",
        }
        exchange_records(host, "ringlog-1.ringlog", ["--credentials", admin_key], login)
        with httpx.Client(
            base_url=f"https://{host.address('ringlog-console', 8080)}",
            verify=ssl.create_default_context(cafile=certificate),
            follow_redirects=True,
            trust_env=False,
            timeout=WAIT_TIMEOUT_S,
        ) as web:
            form = web.get("/topics")
            assert form.url.path == "/login"
            token = re.search(r'name="csrf_token" value="([^"]*)"', form.text)[1]
            files = {"key_file": ("admin.key", admin_key.read_bytes())}
            web.post(form.url, data={"csrf_token": token}, files=files)
            until(lambda: "orders" in web.get("/topics").text, "the console lists the topic")
        stop_all(processes[:-1])


def output_of(*arguments, stdin=b""):
    result = ringlog(*arguments, stdin=stdin)
    assert result.returncode == 0, result.stderr.decode()
    return result.stdout


def start_all(host, containers):
    processes = [host.start(one) for one in containers]
    for one, process in zip(containers, processes, strict=True):
        until(lambda o=one, p=process: p.poll() is not None or is_healthy(host, o), one.names[0])
        assert process.poll() is None, process.stderr.read().decode()
    return processes


def stop_all(brokers):
    for process in brokers:
        process.terminate()
    for process in brokers:
        assert process.wait(WAIT_TIMEOUT_S) == 0
        assert b"RINGLOG_" not in process.stderr.read(), "a variable was not recognized"


def is_healthy(host, container):
    """Run the container's health check and its probes."""
    if container.health_command:
        program, *arguments = (host.localized(container, one) for one in container.health_command)
        assert program == "python"
        check = subprocess.run([sys.executable, *arguments], capture_output=True, check=False)
        return check.returncode == 0
    assert container.probes
    for probe in container.probes:
        address = host.address(container.names[0], probe["port"])
        # The kubelet names the pod's IP address in the Host header, and trusts any certificate.
        headers = {"Host": "10.0.0.7"} | {
            h["name"]: h["value"] for h in probe.get("httpHeaders", ())
        }
        url = f"{probe.get('scheme', 'http').lower()}://{address}{probe['path']}"
        try:
            response = httpx.get(url, headers=headers, verify=False, trust_env=False)
        except httpx.TransportError:
            return False
        if response.status_code != 200:
            return False
    return True


def exchange_records(host, name, credentials, kafka_login):
    """Write a record with each protocol inside the network, and read both with each outside."""
    native = [*credentials, "-b", host.address(name, 5555)]
    create = ("topic", "create", "orders", "--partitions", "1", "--replication-factor", "3")
    until(lambda: ringlog(*create, *native).returncode == 0, "three brokers have registered")
    output_of("produce", "orders", *native, stdin=b"native\n")
    kafka = {"bootstrap.servers": host.address(name, 9092), **kafka_login}
    producer = confluent_kafka.Producer(kafka | {"enable.idempotence": True})
    producer.produce("orders", b"kafka")
    assert producer.flush(WAIT_TIMEOUT_S) == 0
    native = [*credentials, "-b", host.address(name, 6555)]
    kafka["bootstrap.servers"] = host.address(name, 9093)
    consumed = output_of("consume", "orders", "--from-beginning", "--until-end", *native)
    assert consumed == b"native\nkafka\n"
    consumer = confluent_kafka.Consumer(kafka | {"group.id": "shop", "enable.auto.commit": False})
    try:
        consumer.assign([confluent_kafka.TopicPartition("orders", 0, 0)])
        assert [one.value() for one in consumer.consume(2, WAIT_TIMEOUT_S)] == [b"native", b"kafka"]
    finally:
        consumer.close()
