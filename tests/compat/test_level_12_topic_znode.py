"""A topic's znode as feature level 12 stores it: a long setting, and the new fields."""

from ringlog.client.protocol.mirror import Promotion, lineage_of
from ringlog.registry.zookeeper.znodes import decode_topic

ZNODE = (
    b'{"format":3,"topic_uuid":"000102030405060708090a0b0c0d0e0f","state":"online","config":'
    b'{"ringlog.mirror.lineage":"{\\"origin\\":\\"ab\\",\\"since_epoch\\":1,\\"promotions\\":'
    b'[[2,[7],\\"east\\"],[3,[%b],\\"west\\",true]],\\"state\\":\\"mirrored\\",\\"copy\\":null}"},'
    b'"partitions":[[[1],0,false,[]]],"created_ms":1,"request_id":"","version":4,'
    b'"directories":[],"moving":{},"factor_choice":"automatic"}'
) % b",".join([b"1000000000000"] * 100)


def test_the_znode_opens():
    assert decode_topic("orders", ZNODE).factor_choice == "automatic"
    assert lineage_of(decode_topic("orders", ZNODE).config).promotions == (
        Promotion(2, (7,), "east"),
        Promotion(3, (10**12,) * 100, "west", is_drained=True),
    )
