"""The command that a refusal suggests is one for an administrator."""

from ringlog.tools.cli import main
from tests.fixtures.secured import SecuredBroker


def test_the_hint_does_not_repeat_the_refused_key(tmp_path, capsys):
    with SecuredBroker(tmp_path) as broker:
        key = str(broker.add_user("billing"))
        assert main(["topic", "create", "wages", "-b", broker.address, "--credentials", key]) == 3
    said = " ".join(capsys.readouterr().err.split())
    assert f"acl allow -b {broker.address} --credentials ADMIN_KEY_FILE billing" in said
