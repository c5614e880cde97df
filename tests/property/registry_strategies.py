"""Hypothesis strategies for the registry's values."""

import string

from hypothesis import strategies as st

from ringlog.registry.model import (
    Assignment,
    BrokerInfo,
    DeletedTopic,
    RegistryState,
    TopicInfo,
    TopicState,
)

names = st.text(string.ascii_letters + string.digits + "._-", min_size=1, max_size=30).filter(
    lambda name: name not in {".", ".."}
)
uuids = st.binary(min_size=16, max_size=16)
broker_ids = st.integers(0, 2**31 - 1)
texts = st.text(max_size=20)
replica_lists = st.lists(broker_ids, min_size=1, max_size=4, unique=True).map(tuple)
versions = st.integers(0, 2**40)

directory_ids = st.text(string.hexdigits + "-", min_size=1, max_size=36)


@st.composite
def assignments(draw: st.DrawFn) -> Assignment:
    """Generate an assignment with a directory id for every replica or for none."""
    replicas = draw(replica_lists)
    count = len(replicas)
    named = st.lists(directory_ids, min_size=count, max_size=count, unique=True).map(tuple)
    directories = draw(st.just(()) | named)
    return Assignment(replicas, draw(versions), draw(st.booleans()), directories)


topics = st.builds(
    TopicInfo,
    name=names,
    topic_uuid=uuids,
    state=st.sampled_from(TopicState),
    config=st.dictionaries(texts, texts, max_size=3),
    partitions=st.lists(assignments(), min_size=1, max_size=4).map(tuple),
    created_ms=st.integers(-(2**40), 2**45),
    request_id=st.binary(max_size=20),
    version=versions,
)
deleted_topics = st.builds(DeletedTopic, topic=topics, pending=replica_lists)
brokers = st.builds(
    BrokerInfo,
    broker_id=broker_ids,
    endpoint=texts,
    rack=texts,
    peer_endpoint=texts,
    boot_id=texts,
    directory_id=texts,
    weight=st.integers(1, 100),
    software_version=texts,
)


@st.composite
def states(draw: st.DrawFn) -> RegistryState:
    """Generate a registry state with unique topic names and UUIDs."""
    listed = draw(
        st.lists(topics, max_size=4, unique_by=(lambda t: t.name, lambda t: t.topic_uuid))
    )
    gone = draw(st.lists(deleted_topics, max_size=2, unique_by=lambda row: row.topic.topic_uuid))
    return RegistryState(
        draw(versions),
        {topic.name: topic for topic in listed},
        {row.topic.topic_uuid.hex(): row for row in gone},
    )
