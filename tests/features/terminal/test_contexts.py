"""`ringlog context` and `--context`."""

import io
import json
import os
from concurrent.futures import ThreadPoolExecutor

import pytest

from ringlog.client import Admin, BatchProducer
from ringlog.testing import LocalBroker
from ringlog.tools.cli import main
from ringlog.tools.cli.contexts import file
from tests.features.terminal.conftest import fail_records
from tests.fixtures.processes import environment, ringlog
from tests.fixtures.terminals import in_terminal
from tests.repo.test_commands import ALL

TABLE = '[prod]\nbootstrap_servers = "127.0.0.1:1"\n'


@pytest.fixture
def contexts_file(tmp_path):
    (tmp_path / "ringlog").mkdir()
    return tmp_path / "ringlog/contexts.toml"


@pytest.fixture
def prod(shop, broker, piped):
    """Run a command in a context that demands confirmation."""
    assert piped("context", "add", "prod", "-b", broker.address, "--confirm").code == 0
    return lambda line, typed="": piped(*line.split(), "--context", "prod", typed=typed)


def test_add_list_and_remove_keep_what_was_written_by_hand(piped, contexts_file):
    by_hand = (
        '# Ask Ops first.\n[prod]  # live\nbootstrap_servers = ["127.0.0.1:1", "127.0.0.1:2"]\n'
    )
    contexts_file.write_text(by_hand + 'credentials = "ops.key"\n', encoding="utf-8-sig")
    assert piped("context", "add", "eu.test", "-b", "127.0.0.1:3", "--confirm").code == 0
    assert json.loads(piped("context", "list", "--json").out) == [
        {
            "name": "prod",
            "bootstrap_servers": "127.0.0.1:1,127.0.0.1:2",
            "credentials": str(contexts_file.with_name("ops.key")),
            "confirm": False,
        },
        {"name": "eu.test", "bootstrap_servers": "127.0.0.1:3", "credentials": "", "confirm": True},
    ]
    assert "already exists" in piped("context", "add", "prod", "-b", "127.0.0.1:4").err
    assert piped("context", "remove", "eu.test").code == 0
    assert contexts_file.read_text().startswith(by_hand)
    assert piped("context", "remove", "eu.test").code == 2
    assert piped("context", "remove", "prod").code == 0
    assert piped("context", "list", "--json").out == "[]\n"
    assert list(contexts_file.parent.iterdir()) == [contexts_file]


@pytest.mark.parametrize(
    "arguments",
    [
        ("a b", "-b", "127.0.0.1:1"),
        ("a", "-b", ""),
        ("a", "-b", "127.0.0.1:1", "--credentials", "no"),
    ],
)
def test_add_refuses_bad_input(arguments, piped, contexts_file):
    assert piped("context", "add", *arguments).code == 2
    assert not contexts_file.exists()


def test_concurrent_additions_are_all_kept(piped, tmp_path):
    names = {f"c{number}" for number in range(12)}
    with ThreadPoolExecutor(4) as pool:
        list(pool.map(file.add, [file.Context(name, "127.0.0.1:1") for name in names]))
    assert {one["name"] for one in json.loads(piped("context", "list", "--json").out)} == names


def test_a_bad_context_never_falls_back(shop, broker, piped, contexts_file, monkeypatch):
    monkeypatch.setenv("RINGLOG_BOOTSTRAP_SERVERS", broker.address)
    for content, complaint in [
        (b"", "there is no context 'prod'"),
        (TABLE.replace("prod", "test").encode(), "it has test"),
        (b"[prod", "is damaged"),
        (b"[prod]\n", "has no bootstrap_servers"),
        (b'[prod]\nbootstrap_servers = ""\n', "contains no address"),
        (b"[prod]\nbootstrap_servers = 5555\n", "not a string"),
        (f"{TABLE}confrim = true\n".encode(), "unknown key 'confrim'"),
        (f'{TABLE}confirm = "no"\n'.encode(), "true or false"),
        (f"confirm = true\n{TABLE}".encode(), "not inside a table"),
        ((TABLE * 2).encode(), "is damaged"),
        (TABLE.encode("utf-16"), "not UTF-8"),
    ]:
        contexts_file.write_bytes(content)
        code, _, err = piped("topic", "delete", "orders", "--context", "prod")
        assert code == 2
        assert complaint in err
        assert str(contexts_file) in err
    assert piped("context", "add", "new", "-b", "127.0.0.1:1").code == 2
    assert contexts_file.read_bytes() == content
    contexts_file.write_text(TABLE)
    assert piped("topic", "delete", "orders", "--context", "").code == 2
    assert piped("topic", "delete", "orders", "--context", "prod", "-b", broker.address).code == 2
    contexts_file.write_text("damaged")
    assert "orders\n" in piped("topic", "list").out  # without --context, the file is not read


def test_a_context_replaces_the_address_and_the_key_of_the_environment(
    broker, piped, tmp_path, monkeypatch
):
    keys = tmp_path / "keys"
    assert piped("keys", "init", keys).code == 0
    settings = {"broker_key": str(keys / "broker.key"), "credentials": str(keys / "admin.key")}
    with LocalBroker(**settings) as secured:
        secured.create_topic("secret")
        secured.create_topic("shared.orders")
        user_key = secured.add_user("anna", topic="shared.*", operations="read")
        monkeypatch.chdir(keys)
        piped("context", "add", "safe", "-b", secured.address, "--credentials", "admin.key")
        piped("context", "add", "open", "-b", broker.address)
        monkeypatch.chdir(tmp_path)
        shell = environment(
            XDG_CONFIG_HOME=str(tmp_path),
            RINGLOG_BOOTSTRAP_SERVERS="127.0.0.1:1",
            RINGLOG_CREDENTIALS="missing.key",
        )
        assert b"secret" in ringlog("topic", "list", "--context", "safe", shell=shell).stdout
        assert ringlog("topic", "list", "--context", "open", shell=shell).returncode == 0
        as_anna = ("--credentials", user_key, "--context", "safe")
        assert ringlog("topic", "list", *as_anna, shell=shell).stdout == b"shared.orders\n"
        shown = in_terminal("topic", "describe", "shared.order", *as_anna, **shell)
        assert "did you mean 'shared.orders'" in shown.text
        assert "'secret'" not in in_terminal("topic", "describe", "secrets", *as_anna, **shell).text


def test_removing_a_key_or_a_password_asks(piped, tmp_path):
    keys = tmp_path / "keys"
    assert piped("keys", "init", keys).code == 0
    admin_key = str(keys / "admin.key")
    with (
        LocalBroker(broker_key=str(keys / "broker.key"), credentials=admin_key) as secured,
        Admin(secured.address, credentials=admin_key) as admin,
    ):
        piped(
            "context", "add", "prod", "-b", secured.address, "--credentials", admin_key, "--confirm"
        )

        def user(*arguments, typed=""):
            return piped("user", *arguments, "--context", "prod", typed=typed).code

        assert user("add", "anna", "--out", tmp_path / "1.key") == 0
        assert user("rotate", "anna", "--out", tmp_path / "2.key") == 0
        assert user("password", "anna", "--generate") == 0
        assert user("password", "anna", "--generate", "--keep-old") == 0
        for line in (
            ("rotate", "anna", "--finish"),
            ("rotate", "anna", "--finish", "--out", tmp_path / "3.key"),
            ("password", "anna", "--finish"),
            ("password", "anna", "--remove"),
            ("remove", "anna"),
        ):
            before = admin.list_users()
            assert user(*line, typed="n\n") == 1
            assert admin.list_users() == before
            assert user(*line, "--yes") == 0
            assert admin.list_users() != before


def test_every_command_that_takes_addresses_takes_a_context():
    for path, command in ALL.items():
        flags = {flag for option in command.params for flag in option.opts}
        if "--bootstrap-servers" in flags and path[0] != "context":
            assert "--context" in flags, path


def test_records_go_to_and_come_from_the_context(shop, broker, piped, tmp_path):
    piped("context", "add", "dev", "-b", broker.address)
    shell = environment(XDG_CONFIG_HOME=str(tmp_path), RINGLOG_BOOTSTRAP_SERVERS="127.0.0.1:1")
    (tmp_path / "lines").write_text("new\n")
    sent = ringlog("produce", "orders", tmp_path / "lines", "--context", "dev", shell=shell)
    assert sent.returncode == 0, sent.stderr
    line = ["worker", "builtins:print", "--topic", "orders", "--group", "w", "--until-end"]
    worked = ringlog(*line, "--value-format", "text", "--context", "dev", shell=shell)
    assert b"new" in worked.stdout, worked.stderr
    before = dict(os.environ)
    assert piped("topic", "delete", "orders", "--context", "dev") == (0, "", "deleted orders\n")
    assert dict(os.environ) == before


@pytest.mark.parametrize(
    ("line", "dry_run"),
    [
        ("topic delete orders", "would delete topic orders, with 10 records"),
        ("topic delete-records orders --partition 0 --before-offset -1", "would delete 10 records"),
        ("topic alter orders --config retention.ms=1h", "would delete up to about 0 of 10"),
        ("group delete mail", "would delete group mail"),
        ("group reset mail orders --to latest", "would move orders-0 from offset 4 to 10"),
        ("dlq redrive orders billing --all-groups", "would redrive 3 records"),
        ("dlq resend orders billing --record 0@7 --value new --all-groups", "would receive these"),
        ("dlq purge orders billing", "3 now, 3 pending"),
        ("dlq discard orders billing", "Discard 3 dead letters"),
    ],
)
def test_a_confirming_context_shows_the_dry_run_and_asks(line, dry_run, prod, shop, broker):
    def state():
        letters = shop.describe_dead_letters("orders", "billing")
        offsets = [row.committed for row in shop.describe_group("mail").partitions]
        return shop.describe_topic("orders"), offsets, letters

    before = state()
    code, out, err = prod(line, typed="n\n")
    assert (code, out.strip()) == (1, "")
    assert dry_run in err
    assert f"context prod: {broker.address}\n" in err
    assert prod(line).code == 2  # no answer
    assert state() == before
    assert prod(line, typed="y\n").code == 0
    assert "orders" not in shop.list_topics() or "delete mail" in line or state() != before


def test_yes_dry_runs_and_harmless_changes_do_not_ask(prod, shop):
    for line in (
        "topic delete orders --dry-run",
        "topic alter orders --config retention.ms=30d",
        "group reset mail orders --to latest --dry-run",
        "dlq redrive orders billing --match card",
        "dlq redrive orders billing --all-groups --yes",
        "group reset mail orders --to latest --yes",
        "group delete mail --yes",
        "topic delete orders --yes",
    ):
        code, _, err = prod(line)
        assert code == 0, err
        assert "[y/N]" not in err
    assert "orders" not in shop.list_topics()


def test_other_deletions_ask_too(prod, shop, broker, tmp_path):
    (tmp_path / "lines").write_text("a\n")
    assert (
        ringlog(
            "produce",
            "orders",
            tmp_path / "lines",
            "--job",
            "j",
            "--files-are=logs",
            "-b",
            broker.address,
        ).returncode
        == 0
    )
    with BatchProducer(broker.address) as producer:
        producer.schedule("orders", b"later", delay_ms=3_600_000, id="a").result()
    for line in (
        "job delete orders j",
        "scheduled cancel orders a",
        "acl remove anna --topic orders --operations read",
        "backup reset",
        "transaction abort billing-1",
        "cluster refetch orders 0 0",
    ):
        code, _, err = prod(line, typed="n\n")
        assert (code, err.split()[0]) in {(1, "would"), (1, "the")}, err
    assert len(shop.list_scheduled("orders")) == 1
    assert prod("job delete orders j --yes").code == 0


@pytest.mark.parametrize(
    "line",
    [
        "topic delete-records orders --partition 0 --before-offset -1",
        "group reset mail orders --to latest",
        "dlq redrive orders billing --all-groups",
    ],
)
def test_what_arrives_during_the_question_is_not_affected(line, prod, broker, monkeypatch):
    class SlowAnswer(io.StringIO):
        def readline(self, *_):
            with BatchProducer(broker.address) as producer:
                producer.send("orders", b"late", partition=0)
            fail_records(broker.address, "orders", "billing", lambda _: "late")
            return "y\n"

    monkeypatch.setattr("sys.stdin", SlowAnswer())
    assert main([*line.split(), "--context", "prod"]) == 0
    with Admin(broker.address) as admin:
        assert admin.describe_topic("orders").partitions[0].log_start <= 10
        assert admin.describe_group("mail").partitions[0].committed <= 10
        assert admin.list_dead_letters("orders", "billing", pending=True)[-1].reason == "late"


def test_no_command_asks_without_a_context(prod, shop, broker, tmp_path):
    line = ("topic", "delete", "orders", "-b", broker.address)
    assert in_terminal(*line, XDG_CONFIG_HOME=str(tmp_path)).text == "deleted orders\n"


def test_a_context_may_precede_the_command(prod, piped, shop):
    before = ("--context", "prod")
    assert piped(*before, "topic", "list") == prod("topic list")
    assert piped(*before, "cluster", "plan", "list") == prod("cluster plan list")
    assert piped(*before, "topic", "delete", "--", "orders", typed="n\n").code == 1
    assert "orders" in shop.list_topics()
    for line, error in {
        "topic list -b 127.0.0.1:1": "give --context or -b",
        "topic lst": "No such command",
        "context list": "No such option",
    }.items():
        code, _, err = piped(*before, *line.split())
        assert (code, error in err) == (2, True), err
