"""The file of `ringlog import kafka --source-config`."""

import pytest

from ringlog.services.kafka_import.connection import read_properties


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_a_byte_order_mark_hides_no_setting(tmp_path, encoding):
    path = tmp_path / "client.properties"
    path.write_bytes("security.protocol=\\\r\n  SSL\r\n".encode(encoding))
    assert read_properties(path)["security_protocol"] == "SSL"
