"""A mirror, a restore and an import bring the schemas along, or name the conflict."""

from dataclasses import make_dataclass

from ringlog.client import Admin, BatchProducer, Consumer, Credentials
from ringlog.client.runtime.config import ClientConfig
from ringlog.schemas import AvroDeserializer, AvroSerializer, SchemaRegistry
from ringlog.services.mirror.promotion import Promoter
from ringlog.services.mirror.sites import SiteClient
from ringlog.tools.cli import main
from tests.features.backup.conftest import Site
from tests.features.kafka.wire import KafkaBroker
from tests.fixtures.broker import InProcessBroker
from tests.fixtures.clients import make_topic
from tests.fixtures.mirror import Pair, mirror_between
from tests.fixtures.schema_registry import TOPIC, Rest, record, registry_for
from tests.fixtures.secured import SecuredBroker
from tests.fixtures.waiting import until

Transfer = make_dataclass("Transfer", [("payer", str), ("payee", str)])
SENT = Transfer("shop", "mill")


def send(broker):
    make_topic(broker.address, "t")
    with registry_for(broker.address) as url, BatchProducer(broker.address) as producer:
        producer.send("t", AvroSerializer(url, "t-value", Transfer)(SENT))


def take_the_first_id(broker):
    with registry_for(broker.address) as url, Rest(url) as rest:
        rest.register("other-value", record("Transfer", payee="string", payer="string"))


def received(broker, topic="t"):
    with registry_for(broker.address) as url, Consumer(bootstrap_servers=broker.address) as reader:
        return [AvroDeserializer(url, Transfer)(one.value) for one in reader.replay(topic)]


def test_a_mirror_refuses_a_standby_with_its_own_schemas(tmp_path, capfd):
    with Pair(tmp_path) as pair:
        send(pair.first)
        take_the_first_id(pair.second)
        sites = ["--source", pair.first.address, "--target", pair.second.address]
        assert main(["mirror", "run", *sites, "--topics", "t"]) == 3
        assert "would mean other schemas" in " ".join(capfd.readouterr().err.split())


def test_a_mirror_needs_no_rule_for_the_schemas(tmp_path):
    def client_of(broker):
        key = Credentials.load(broker.add_user("mirror", "alter", cluster=True))
        with broker.admin() as admin:
            admin.allow("mirror", "all", topic="t")
            admin.allow("mirror", "read", group="mirror")
        return SiteClient(ClientConfig((broker.address,), credentials=key))

    with SecuredBroker(tmp_path / "a") as first, SecuredBroker(tmp_path / "b") as second:
        with registry_for(first.address, credentials=first.admin_key) as url:
            SchemaRegistry(url, credentials=first.admin_key).register("t-value", record())
        with client_of(first) as source, client_of(second) as target, second.admin() as admin:
            with mirror_between(source, target, topics="t"):
                until(admin.list_topics)
                until(lambda: any(one.log_end for one in admin.describe_topic(TOPIC).partitions))
            Promoter(source, target).promote()
            assert target.survey().record.role == "primary"


def test_restore(tmp_path, capfd):
    site = Site(tmp_path, capfd)
    with site.source() as source, site.target() as empty, site.target("used") as used:
        send(source)
        make_topic(source.address, "plain", 1)
        site.now(source)
        for target in (empty, source):
            site.restore(target, "--topics", "t", "--suffix", ".old", "--config", "retention.ms=1d")
            assert received(target, "t.old") == [SENT]
        take_the_first_id(used)
        assert "topic 't' uses schema 1" in site.restore(used, "--topics", "t", code=3)
        site.restore(used, "--topics", "plain")
        site.restore(used, "--topics", "t", "--without-schemas")


def test_only_records_with_schemas_need_rights_on_the_registry(tmp_path, capfd):
    site = Site(tmp_path, capfd)
    with site.source() as source, SecuredBroker(tmp_path / "target") as target:
        send(source)
        make_topic(source.address, "text", 1)
        site.now(source)
        key = ("--credentials", target.add_user("mover", topic="t*", cluster=True))
        site.restore(target, "--topics", "text", *key)
        assert "needs rights" in site.restore(target, "--topics", "t", *key, code=3)


def test_import(tmp_path, capfd):
    def run(target, *more):
        words = ["--source", source.kafka, "--target", target.address, "--topics", "t"]
        return main(["import", "kafka", *words, *more]), " ".join(capfd.readouterr().err.split())

    with (
        KafkaBroker(tmp_path / "source") as source,
        InProcessBroker(tmp_path / "empty") as empty,
        InProcessBroker(tmp_path / "used") as used,
        registry_for(source.address) as url,
        Rest(url) as rest,
    ):
        send(source)
        rest.delete("/subjects/t-value")
        rest.register("z", record("Item", name="string"))
        references = [{"name": "Item", "subject": "z", "version": 1}]
        rest.register("a", record(item="Item"), references=references)
        rest.put("/config/a", json={"compatibility": "FULL"})
        assert "seems to hold schema ids" in run(empty, "--dry-run")[1]
        assert run(empty)[0] == 3
        assert run(empty, "--dry-run", "--source-registry", url)[0] == 0
        with Admin(empty.address) as admin:
            assert not admin.list_topics()
        code, text = run(empty, "--source-registry", url)
        assert code == 0, text
        assert received(empty) == [SENT]
        with registry_for(empty.address) as copied, Rest(copied) as copy:
            for path in ("/schemas?deleted=true", "/subjects", "/config/a", "/mode/a"):
                assert copy.get(path).json() == rest.get(path).json()

        take_the_first_id(used)
        code, text = run(used, "--source-registry", url)
        assert code == 3
        assert "schema id 1, which on the target is another schema" in text
        assert run(used)[0] == 3
        assert run(used, "--without-schemas")[0] == 0


def test_import_into_a_cluster_with_keys_can_be_repeated(tmp_path):
    with (
        KafkaBroker(tmp_path / "source") as source,
        SecuredBroker(tmp_path / "target") as target,
        registry_for(source.address) as url,
    ):
        send(source)
        words = ["--source", source.kafka, "--target", target.address, "--source-registry", url]
        for _ in range(2):
            assert (
                main(["import", "kafka", *words, "--topics=t", f"--credentials={target.admin_key}"])
                == 0
            )
