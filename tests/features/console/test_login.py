"""The console with a broker that requires keys: logging in and out, and each user's rights."""

import logging
import re
import ssl
from contextlib import closing

import pytest

from ringlog.client import BatchProducer, Credentials
from ringlog.services.console import logins
from ringlog.services.console.app import _ROUTES
from ringlog.services.console.clients import Clients
from ringlog.tools.cli import main
from tests.features.console.conftest import Browser, Page
from tests.fixtures.broker import InProcessBroker
from tests.fixtures.certificates import make_certificate
from tests.fixtures.console import MARKUP, console_for, fail_records
from tests.fixtures.processes import running
from tests.fixtures.secured import SecuredBroker
from tests.fixtures.waiting import until


@pytest.fixture
def broker(tmp_path):
    with SecuredBroker(tmp_path) as secured:
        with secured.admin() as admin:
            admin.create_topic("orders")
            admin.create_topic("payroll")
        yield secured


@pytest.fixture
def url(broker, monkeypatch):
    monkeypatch.setenv("RINGLOG_CREDENTIALS", str(broker.admin_key))  # the console must ignore it
    with console_for(broker.address) as address:
        yield address


@pytest.fixture
def web(url):
    with Browser(url) as client:
        yield client


def log_in(web, key, path="/login", **fields):
    form = web.open(path)
    (token,) = re.findall(r'name="csrf_token" value="([^"]*)"', form.html)
    files = {"key_file": ("user.key", key if isinstance(key, bytes) else key.read_bytes())}
    return Page(web, web.post(form.url, data={"csrf_token": token} | fields, files=files))


def test_no_page_or_change_works_without_a_login(broker, web):
    for path, _, action in _ROUTES:
        address = re.sub(r"\{\w+\}", "orders", path)
        for method in ("GET", "POST") if action else ("GET",):
            response = web.request(method, address, data={"confirm": "orders"})
            assert response.url.path == "/login", path
    assert web.open("/no/such/page").status == 404
    assert "Topics" not in web.open("/no/such/page").text
    with broker.admin() as admin:
        assert admin.list_topics() == ["orders", "payroll"]


def test_login_returns_to_the_page_and_logout_ends_the_session(broker, web, url, caplog):
    caplog.set_level(logging.DEBUG)
    page = log_in(web, broker.admin_key, "/topics?search=pay")
    assert (page.url.path, page.links("payroll"), page.links("orders")) == (
        "/topics",
        ["/topics/payroll"],
        [],
    )
    assert "Hash ring" in web.open("/").text
    web.open("/topics/payroll/delete").submit(confirm="payroll")
    assert "admin@127.0.0.1: Deleted topic payroll." in caplog.messages

    cookies = dict(web.cookies)
    assert web.post("/logout").status_code == 403
    with web.stream("GET", "/topics/orders/tail/events") as tail:
        token = re.findall(r'name="csrf_token" value="([^"]*)"', page.html)[0]
        assert web.post("/logout", data={"csrf_token": token}).url.path == "/login"
        tail.read()  # it ends with the session
    web.cookies = cookies
    assert web.open("/").url.path == "/login"
    secret = Credentials.load(broker.admin_key).secret_key
    assert secret not in caplog.text + page.html + repr(cookies)


def test_cookies_are_safe_and_the_login_stays_on_this_site(broker, url):
    for origin, wanted in [("http://a", "//other.test"), ("https://a", "/\\other.test")]:
        with Browser(url) as web:
            web.follow_redirects = False
            form = web.get("/login", params={"next": wanted})
            (token,) = re.findall(r'name="csrf_token" value="([^"]*)"', form.text)
            response = web.post(
                form.url,
                data={"csrf_token": token},
                files={"key_file": broker.admin_key.read_bytes()},
                headers={"Origin": origin},
            )
        cookie = response.headers["set-cookie"]
        assert response.headers["location"] == "/"
        assert ("HttpOnly" in cookie, "SameSite=lax" in cookie) == (True, True)
        assert ("Secure" in cookie) == (origin == "https://a")


def test_bad_logins_are_explained_and_audited(broker, web, caplog):
    trusted = Credentials.load(broker.admin_key).broker_keys
    unknown = Credentials.generate("admin", trusted)
    for key, status, text in [
        (unknown.encode(), 403, "do not accept this key file"),
        (Credentials.generate("a", [unknown.public_key]).encode(), 403, "do not accept"),
        (unknown.encode()[:-20], 400, "not a valid key file"),
        (b"", 400, "not a valid key file"),
        (bytes(100_000), 413, "too large"),
    ]:
        page = log_in(web, key)
        assert (page.status, text in page.text) == (status, True), page.text
        assert unknown.secret_key not in page.html + caplog.text
    assert caplog.text.count('"listener": "console"') == 4
    assert log_in(web, broker.admin_key, csrf_token="forged").status == 403
    web.cookies.clear()
    files = {"key_file": broker.admin_key.read_bytes()}
    assert web.post("/login", files=files, data={"csrf_token": ""}).status_code == 403
    assert web.open("/").url.path == "/login"


def test_each_browser_has_its_own_users_rights(broker, web, url, caplog):
    key = broker.add_user("billing", "read", topic="orders", group="billing")
    fail_records(broker.address, {b"order 7": "card declined"})
    with BatchProducer(broker.address) as producer:
        producer.send("payroll", "salary")
    with Browser(url) as boss:
        assert "salary" in log_in(boss, broker.admin_key, "/topics/payroll").text
        overview = log_in(web, key)
        assert "Your rights" in overview.text
        assert "topic orders read allow" in overview.text
        assert "Not healthy" not in overview.text
        assert "payroll" not in web.open("/topics").text
        assert "order 7" in web.open("/topics/orders").text
        assert "card declined" in web.open("/dead-letters/orders/billing").text
        for path in ("/groups/billing", "/topics/orders/partitions", "/topics/orders/settings"):
            assert web.open(path).status == 200, path
        assert caplog.text.count('"event": "denied"') == 1  # asking for the cluster's status

        hidden = web.open("/topics/payroll")
        assert (hidden.status, "salary" in hidden.text) == (403, False)
        form = web.open("/topics/orders/delete")
        refused = form.submit(confirm="orders")
        assert refused.status == 403
        assert "ringlog acl allow billing --topic orders --operations delete" in refused.text
        assert web.open("/topics/orders/send").submit(value="x").status == 403
        assert "came from another site" in Page(boss, boss.get(form.url)).submit(
            confirm="orders", csrf_token=re.findall(r'csrf_token" value="([^"]*)"', form.html)[0]
        ).text  # fmt: skip

    with broker.admin() as admin:
        admin.allow("billing", "describe", cluster=True)
        web.wait_for("/", "Hash ring")
        admin.remove_user("billing")
    until(lambda: web.open("/").url.path == "/login", "the end of the session")


def test_only_the_changes_that_the_brokers_allow_are_offered(broker, web):
    key = broker.add_user("ann", "read", topic="orders", group="billing")
    fail_records(broker.address, {b"order 7": "card declined", b"order 8": "no stock"})
    log_in(web, key)
    web.wait_for("/topics", "orders.billing.dlq")
    changes = {
        "create": ("/topics", "Create topic"),
        "send": ("/topics/orders", "Send a record"),
        "delete": ("/topics/orders", "Delete"),
        "delete letters": ("/topics/orders.billing.dlq", "Delete"),
        "reset": ("/groups/billing", "Reset offsets"),
        "pause": ("/groups/billing", "Pause"),
        "delete group": ("/groups/billing", "Delete"),
        "redrive": ("/dead-letters/orders/billing", "Redrive all"),
        "purge": ("/dead-letters/orders/billing", "Purge"),
    }

    def offered():
        return {name for name, (path, label) in changes.items() if web.open(path).links(label)}

    assert offered() == {"reset"}
    assert "Add partitions" not in web.open("/topics/orders/partitions").text
    settings = web.open("/topics/orders/settings")
    assert "You need the right to alter topic orders." in settings.text
    assert "<fieldset disabled>" in settings.html
    with broker.admin() as admin:
        admin.allow("ann", "write", topic="ord*")
        assert offered() == {"reset", "send", "redrive"}
        preview = web.open("/dead-letters/orders/billing/redrive", search="card")
        assert "Redrove 1" in preview.submit().text
        admin.allow("ann", "all", topic="orders", group="billing")
        admin.allow("ann", "describe", cluster=True)
        assert offered() == set(changes)
        admin.deny("ann", "delete", topic="*")
        assert offered() == set(changes) - {"delete", "delete letters", "purge"}
    assert "Add partitions" in web.open("/topics/orders/partitions").text


def test_a_pause_needs_its_right_and_the_token_and_its_reason_stays_text(broker, web):
    key = broker.add_user("ann", "read", topic="orders", group="billing")
    with broker.admin() as admin:
        admin.reset_group("billing", "orders", "earliest", create=True)
        log_in(web, key)
        pause, resume = (web.open(f"/groups/billing/{verb}") for verb in ("pause", "resume"))
        for form in (pause, resume):
            assert "You need the right to alter group billing." in form.text
            assert form.submit().status == 403
        admin.allow("ann", "alter", group="billing")
        assert pause.submit(csrf_token="wrong").status == 403
        assert admin.describe_group("billing").pause is None
        pause.submit(reason=MARKUP)
        assert resume.submit(csrf_token="wrong").status == 403
        assert admin.describe_group("billing").pause.user == "ann"
    for path in ("/", "/groups/billing", "/groups/billing/resume"):
        assert "<img src=x" not in web.wait_for(path, MARKUP).html


def test_the_right_to_redrive_offers_only_the_own_group(broker, web):
    key = broker.add_user("ann", "read", topic="orders", group="billing")
    fail_records(broker.address, {b"order 7": "card declined"})
    log_in(web, key)
    with broker.admin() as admin:
        admin.allow("ann", "redrive", topic="orders")
        preview = web.open("/dead-letters/orders/billing").follow("Redrive all").text
        assert ("Only group billing" in preview, "Every group" in preview) == (True, False)
        admin.alter_topic("orders", {"cleanup.policy": "compact"})
        until(lambda: not web.open("/dead-letters/orders/billing").links("Redrive all"))
        admin.allow("ann", "write", topic="orders")
    assert "Every group" in web.open("/dead-letters/orders/billing").follow("Redrive all").text


def test_abort_is_offered_only_to_a_user_who_may_use_the_id(broker, web):
    log_in(web, broker.add_user("ann", "describe", topic="orders", group="a.*"))
    with (
        broker.admin() as admin,
        BatchProducer(broker.address, transactional_id="a.b") as producer,
        producer.transaction() as transaction,
    ):
        transaction.send("orders", "x")
        assert "Abort" not in web.wait_for("/transactions", "a.b").text
        admin.allow("ann", "read", group="a.b")
        assert "Abort" not in web.open("/transactions").text  # she may write nothing
        admin.allow("ann", "write", transactional_id="a.b")
        assert "Abort" in web.open("/transactions").text


def test_users_with_few_rights_are_told_what_they_lack(broker, web, capsys):
    page = log_in(web, key := broker.add_user("new"))
    assert "ringlog acl allow new --topic NAME" in page.text
    assert all(web.open(path).status == 200 for path in ("/topics", "/groups", "/dead-letters"))
    with broker.admin() as admin:
        admin.allow("new", "write", topic="orders")
    web.open("/topics/orders/send").submit(value="x")
    assert "--topic orders --operations read" in web.open("/topics/orders").text
    options = ["--interval", "0.5", "-b", broker.address, "--credentials", str(key)]
    assert main(["top", *options]) == 0
    shown = capsys.readouterr().out
    assert ("orders" in shown, "payroll" in shown, "ring share" in shown) == (True, False, False)


def test_sessions_expire_and_are_limited(broker):
    now_s, key = 0, broker.admin_key.read_bytes()
    options = {"read_only": False, "refresh_s": 60, "is_required": True, "clock": lambda: now_s}
    with (
        closing(Clients(broker.address, credentials="")) as clients,
        closing(logins.Logins(clients, **options)) as store,
    ):
        begun = [store.log_in(key, "127.0.0.1") for _ in range(logins.MAX_SESSIONS_PER_USER + 1)]
        (oldest, _), (_, idle), *_, (busy, session) = begun
        assert store.session_of(oldest) is None
        while now_s < logins.LIFETIME_S:
            assert store.session_of(busy) is session
            now_s += logins.IDLE_S // 2
            store.expire()
            assert idle.closed.is_set() == (now_s >= logins.IDLE_S)
        assert store.session_of(busy) is None


def test_a_required_login_fails_closed_if_the_broker_has_no_keys(tmp_path):
    with (
        InProcessBroker(tmp_path) as broker,
        console_for(broker.address, requires_login=True) as url,
        Browser(url) as web,
    ):
        page = log_in(web, Credentials.generate("admin", ["plaintext"]).encode(), "/topics")
        assert "do not require keys" in page.text
        assert web.open("/topics").url.path == "/login"


@pytest.mark.cluster
def test_command_serves_https(broker, tmp_path):
    certificate, key = make_certificate(tmp_path)
    options = ["--tls-certificate", certificate, "--tls-key", key, "-b", broker.address]
    with running("console", "--listen", "127.0.0.1:0", *options) as process:
        (url,) = re.findall(r"https://\S+", process.stdout.readline().decode())
        with Browser(url, verify=ssl.create_default_context(cafile=certificate)) as web:
            assert "Hash ring" in log_in(web, broker.admin_key).text
            assert [cookie.secure for cookie in web.cookies.jar] == [True, True]


@pytest.mark.parametrize(
    ("address", "page"),
    [
        ("/topics/orders/download?format=csv&start=oldest", "/topics/orders"),
        ("/topics/orders/download?format=csv&text=x", "/topics/orders/search"),
        ("/topics/orders/records/0/0?download=1", "/topics/orders/records/0/0"),
    ],
)
def test_a_login_on_the_way_to_a_download_ends_on_a_page(broker, web, address, page):
    with BatchProducer(broker.address, credentials=broker.admin_key) as producer:
        producer.send("orders", b"x")
    shown = log_in(web, broker.admin_key, address)
    assert shown.url.path == page
    assert "Nothing has been downloaded yet" in shown.text


def test_a_user_who_may_only_write_is_told_that_the_record_was_sent(broker, web):
    log_in(web, broker.add_user("shop", "write", topic="orders"))
    page = web.open("/topics/orders/send").submit(value="x")
    assert page.status == 200
    assert "Sent a record to orders-0 at offset 0" in page.text
    assert "Not allowed" not in page.text
