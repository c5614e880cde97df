"""A restore, a mirror or an import keeps who may read each record, or is refused."""

import itertools
import random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ringlog.archive.formats import TopicBackup
from ringlog.archive.restore import Restore
from ringlog.broker.security.rights import AccessRules, Need, Rights
from ringlog.broker.security.rule_set import RuleSet
from ringlog.client import Admin, Credentials
from ringlog.client.errors import NotAuthorized
from ringlog.client.protocol import messages as m
from ringlog.client.protocol import owned_topics, scheduled
from ringlog.client.protocol.owned_topics import DEAD_LETTER_OF, DELETED_SOURCE
from ringlog.client.runtime.config import ClientConfig
from ringlog.registry.access import Operation, Resource, new_rule
from ringlog.services.mirror.pairing import Options
from ringlog.services.mirror.run import Mirror
from ringlog.services.mirror.sites import MirrorRefused, SiteClient
from tests.features.backup.conftest import site  # noqa: F401 a fixture
from tests.features.kafka.secured import PASSWORD, SecuredKafkaBroker
from tests.features.security.test_acls import dead_letter
from tests.features.security.test_every_request import error_of
from tests.fixtures.mirror import mirror_between
from tests.fixtures.secured import SecuredBroker
from tests.fixtures.waiting import until

# ruff: noqa: F811

DEAD_LETTERS = ["gone.g.dlq", "kept.g.dlq", "renewed.g.dlq"]
NAMES = ["kept", "renewed", *DEAD_LETTERS]
PATTERNS = ["*", "gone", "gone*", "gone.*", "kept", "kept*", "kept.g.dlq", "renewed", "r*"]


@pytest.fixture(scope="module")
def source(tmp_path_factory):
    """A broker whose users have random rules, and dead letters of three kinds of topic."""
    folder, rng = tmp_path_factory.mktemp("source"), random.Random(0)
    store = (folder / "store").as_uri()
    with SecuredKafkaBroker(folder, object_store=store) as broker, broker.admin() as admin:
        broker.users = {f"u{number}": broker.add_user(f"u{number}") for number in range(20)}
        for user in broker.users:
            admin.allow(user, "read", topic=rng.sample(PATTERNS, 3), group=rng.choice("g*h"))
            admin.deny(user, rng.choice(["read", "all"]), topic=rng.choice(PATTERNS[1:]))
        broker.add_kafka_user("importer", topic="*", group="*", cluster=True)
        for name in ("kept", "gone", "renewed"):
            admin.create_topic(name)
            dead_letter(broker, broker.admin_key, name, "g")
        admin.delete_topic("gone")
        admin.delete_topic("renewed")
        admin.create_topic("renewed")
        yield broker


@pytest.fixture
def target(source, site, monkeypatch):
    """An empty broker with the same keys, users and ACLs."""
    monkeypatch.setenv("RINGLOG_CREDENTIALS", str(source.admin_key))
    site.url = source.config.object_store
    site.now(source)
    with (
        SecuredBroker(site.folder / "target", broker_key=str(source.broker_key)) as broker,
        broker.admin(source.admin_key) as admin,
        source.admin() as original,
    ):
        for user, key in source.users.items():
            admin.add_user(user, Credentials.load(key).public_key)
            for acl in original.list_acls(user):
                getattr(admin, acl.effect)(user, acl.operation, **{acl.resource: acl.pattern})
        yield broker


def readers(broker, users, names, suffix=""):
    found = set()
    for user, key in users.items():
        with broker.client_as(key) as client:
            for name in names:
                fetch = m.FetchRequest(
                    0, 1, 1000, [m.FetchPartition(name + suffix, b"", 0, 0, 1000)]
                )
                if error_of(client, fetch) is None:
                    found.add((user, name))
    return found


def import_topics(site, source, target, pattern, *options, code=0):
    login = site.folder / "login"
    login.write_text(
        "security.protocol=SASL_PLAINTEXT\nsasl.mechanism=SCRAM-SHA-256\n"
        f"sasl.username=importer\nsasl.password={PASSWORD}\n"
    )
    where = ("--source", source.kafka, "--source-config", login, "--target", target.address)
    found, text = site.run("import", "kafka", *where, "--topics", pattern, *options)
    assert found == code, text
    return " ".join(text.split())


@pytest.mark.parametrize(
    ("way", "names"),
    [*itertools.product(["restore", "import"], [NAMES, DEAD_LETTERS]), ("mirror", DEAD_LETTERS)],
)
def test_a_copy_keeps_every_users_rights(source, target, site, way, names):
    pattern = "|".join(names)
    before = readers(source, source.users, names)
    assert {name for _, name in before} == set(names)
    if way == "restore":
        for _ in range(2):
            site.restore(target, *([] if names is NAMES else ["--topics", pattern]))
    elif way == "import":
        import_topics(site, source, target, pattern)
    else:
        key = Credentials.load(source.admin_key)
        here, there = (
            SiteClient(ClientConfig((b.address,), credentials=key)) for b in (source, target)
        )
        with here, there, mirror_between(here, there, topics=pattern):
            until(lambda: len({name for _, name in readers(target, source.users, names)}) == 3)
    assert readers(target, source.users, names) == before


def test_a_renamed_copy_stays_closed_until_its_setting_is_reset(source, target, site):
    site.restore(target, "--suffix", ".old")
    before = readers(source, source.users, NAMES)
    after = readers(target, source.users, NAMES, ".old")
    assert after <= before
    assert {name for _, name in after} >= {"kept", "kept.g.dlq"}
    with target.admin(source.admin_key) as admin:
        assert not owned_topics.owner_of(admin.describe_topic("kept.g.dlq.old")).group_id
        admin.allow("u0", "all", topic="kept*", group="g")
        admin.remove_acls([one for one in admin.list_acls("u0") if one.effect == "deny"])
        target.admin_key = source.admin_key
        dead_letter(target, source.admin_key, "kept.old", "g")
        admin.deny("u0", "read", topic="kept")
        user, copies = {"u0": source.users["u0"]}, ["kept.old", "kept.old.g.dlq", "kept.g.dlq.old"]
        assert not readers(target, user, copies)
        for name, guard in zip(copies[::2], reversed(owned_topics.COPY_GUARDS), strict=True):
            with target.admin(user["u0"]) as outsider, pytest.raises(NotAuthorized):
                outsider.alter_topic(name, {guard: None})
            admin.alter_topic(name, {guard: None})
        assert len(readers(target, user, copies)) == 3


def test_a_restore_is_refused_if_a_user_of_the_target_would_gain(source, target, site):
    outsider = min(
        source.users.keys() - {one for one, _ in readers(source, source.users, ["kept"])}
    )
    with target.admin(source.admin_key) as admin:
        admin.remove_acls(admin.list_acls(outsider))
        admin.allow(outsider, "read", topic="kept")
        assert f"user {outsider!r} could read" in site.restore(target, "--topics", "kept", code=3)
        assert not admin.list_topics()
    site.restore(target, "--topics", "kept", "--insecure")


def test_no_copy_goes_to_a_target_without_keys_unless_that_is_asked_for(source, site):
    site.url = source.config.object_store
    site.now(source, "--credentials", source.admin_key)
    with site.target() as target, Admin(target.address) as admin:
        assert "requires no keys" in site.restore(target, code=3)
        assert "requires no keys" in import_topics(site, source, target, "kept", code=3)
        with SecuredBroker(site.folder / "unpaired") as primary:
            key = Credentials.load(primary.admin_key)
            here = SiteClient(ClientConfig((primary.address,), credentials=key))
            there = SiteClient(ClientConfig((target.address,)))
            with here, there, pytest.raises(MirrorRefused, match="anyone could read"):
                Mirror(here, there, Options()).run()
        assert (admin.list_topics(), admin.list_users()) == ([], [])
        import_topics(site, source, target, "kept", "--insecure")
        site.restore(target, "--topics", "renewed", "--insecure")
        assert {"kept", "renewed"} <= set(admin.list_topics())


def test_a_backup_of_a_broker_with_keys_and_no_users_needs_keys_too(site):
    with site.source(SecuredBroker) as old, old.admin() as admin, site.target() as target:
        admin.create_topic("wages")
        site.now(old, "--credentials", old.admin_key)
        assert "requires no keys" in site.restore(target, code=3)


def test_a_restore_to_an_earlier_time_brings_back_nothing_that_was_revoked(site, monkeypatch):
    with site.source(SecuredBroker) as old, old.admin() as admin:
        monkeypatch.setenv("RINGLOG_CREDENTIALS", str(old.admin_key))
        admin.create_topic("wages")
        names = ["removed", "rotated", "revoked", "denied", "unchanged"]
        keys = {name: old.add_user(name, "read", topic="wages") for name in names}
        earlier_ms = site.now(old)["time_ms"]
        admin.remove_user("removed")
        admin.delete_topic("wages")
        site.restore(old, "--at", earlier_ms)
        assert "removed" not in [one.name for one in admin.list_users()]
        admin.alter_user("rotated", public_keys=[Credentials.generate("rotated", ()).public_key])
        admin.remove_acls(admin.list_acls("revoked"))
        admin.deny("denied", "read", topic="wages")
        keys["intruder"] = old.add_user("intruder", "read", topic="wages")
        site.now(old)
    with (
        SecuredBroker(site.folder / "new", broker_key=str(old.broker_key)) as new,
        new.admin(old.admin_key) as admin,
    ):
        text = site.restore(new, "--at", earlier_ms)
        for loss in ("removed later: removed", "replaced later: rotated", "revoked later: revoked"):
            assert loss in text
        with_key = {one.name for one in admin.list_users() if one.public_keys}
        assert with_key == {"revoked", "denied", "unchanged"}
        assert readers(new, {one: keys[one] for one in with_key}, ["wages"]) == {
            ("unchanged", "wages")
        }


def test_an_import_that_may_not_read_the_group_warns(source, site, monkeypatch):
    with SecuredBroker(site.folder / "target") as target, target.admin() as admin:
        key = target.add_user("mover", topic="*", group="import", cluster=True)
        admin.allow("mover", "describe", group="*")
        monkeypatch.setenv("RINGLOG_CREDENTIALS", str(key))
        text = import_topics(site, source, target, "kept.*")
        assert "'kept.g.dlq' becomes an ordinary topic" in text
        assert "--group g --operations read" in text
        assert admin.describe_topic("kept.g.dlq").partitions[0].log_end == 1


@pytest.mark.parametrize("original", ["kept", "kept.g.dlq"])
def test_an_import_keeps_a_renamed_copy_closed(source, target, site, original):
    name = f"{original}.old"
    site.restore(source, "--topics", original, "--suffix", ".old")
    try:
        before = readers(source, source.users, [name])
        import_topics(site, source, target, name)
    finally:
        with source.admin() as admin:
            admin.delete_topic(name)
    assert readers(target, source.users, [name]) == before


def test_a_restore_denies_before_the_records_and_allows_after_them(site, monkeypatch):
    with site.source(SecuredBroker) as old, old.admin() as admin:
        admin.create_topic("wages")
        old.add_user("billing", topic="*")
        key = old.add_user("monitor", topic="*")
        admin.deny("monitor", "read", topic="wages")
        monkeypatch.setenv("RINGLOG_CREDENTIALS", str(old.admin_key))
        site.now(old)
    with (
        SecuredBroker(site.folder / "new", broker_key=str(old.broker_key)) as new,
        new.admin(old.admin_key) as admin,
    ):
        admin.add_user("monitor", Credentials.load(key).public_key)
        early, write = [], Restore._write

        def observed(*arguments):
            early.extend((one.user, one.effect) for one in admin.list_acls())
            write(*arguments)

        monkeypatch.setattr(Restore, "_write", observed)
        site.restore(new)
        assert (early, len(admin.list_acls())) == ([("monitor", "deny")], 3)


RULES = st.lists(
    st.builds(
        new_rule,
        st.just("u"),
        st.sampled_from(["allow", "allow", "deny"]),
        st.sampled_from(["topic", "group"]),
        st.sampled_from(["*", "a", "a*", "ab", "ab*", "a.*", "b", "b*", "_*", "d", "d*"]),
        st.sampled_from(["read", "describe", "delete", "all"]),
    ),
    max_size=10,
)


@given(RULES, st.sampled_from([Operation.READ, Operation.DESCRIBE]))
def test_the_indexes_agree_with_the_rules(rules, operation):
    plain = [
        "a",
        "ab",
        "ac",
        "b",
        "a..chunks",
        "a.ringlog-jobs",
        "a.ringlog-scheduled",
        "_ringlog_schemas",
        "__groups",
    ]
    configs = {name: {} for name in plain}
    configs |= {f"d{n}": {DEAD_LETTER_OF: f"{one.encode().hex()}:b"} for n, one in enumerate(plain)}
    configs["d"] = {DEAD_LETTER_OF: "00:a", DELETED_SOURCE: "b"}
    configs["ac"] = {owned_topics.COPIED_FROM: "b,ac"}
    topics = {name: TopicBackup(name, name.encode(), 1, one) for name, one in configs.items()}
    rights = Rights(AccessRules(rules), topics)
    for name in topics:
        need = Need(operation, Resource.TOPIC, name)
        assert rights.topic_filter("u", operation)(name) == (rights.missing("u", need) is None)
        effects = {rule.effect for rule in rules if rule.applies(*need)}
        assert RuleSet(rules).allows(*need) == (effects == {"allow"})


def test_no_name_of_an_owned_topic_is_plain():
    suffixes = [value for name, value in vars(owned_topics).items() if name.endswith("_SUFFIX")]
    starts = ["a", owned_topics.SCHEMAS_TOPIC]
    for parts in itertools.product(starts, ["", scheduled.SUFFIX, *suffixes], ["", ".old"]):
        if owned_topics.is_plain_name(name := "".join(parts)):
            assert owned_topics.apparent_owner(name).kind is owned_topics.ORDINARY, name
