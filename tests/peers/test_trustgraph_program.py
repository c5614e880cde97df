"""The TrustGraph program that `test_trustgraph.py` runs. It contains no tests of its own.

It starts a flow processor, gives it its configuration as TrustGraph's config service would, and
sends it one request for each line of standard input, through TrustGraph's own client.
"""

# ruff: noqa: T201

import argparse
import asyncio
import collections
import dataclasses
import json
import sys

from ringlog.pubsub import get_async_pubsub, get_pubsub, install_into_trustgraph

REQUESTS, RESPONSES = "request:tg:echo:ws:main", "response:tg:echo:ws:main"


@dataclasses.dataclass
class Echo:
    text: str
    deliveries: int = 0


def round_trip_schemas():
    """Print how many of TrustGraph's message classes came back unchanged."""
    from trustgraph import schema

    count = 0
    with get_pubsub(pubsub_backend="memory") as pubsub:
        for name, cls in vars(schema).items():
            if dataclasses.is_dataclass(cls):
                consumer = pubsub.create_consumer(name, "reader", cls)
                try:
                    message = cls()
                except TypeError:  # it has required fields
                    continue
                pubsub.create_producer(name, cls).send(message)
                assert consumer.receive().value() == message
                count += 1
    print(count)


def processor_class():
    from trustgraph.base import ConsumerSpec, FlowProcessor, ProducerSpec

    class EchoProcessor(FlowProcessor):
        def __init__(self, **params):
            super().__init__(**params)
            self.deliveries = collections.Counter()
            self.register_specification(ConsumerSpec("request", Echo, self.on_request))
            self.register_specification(ProducerSpec("response", Echo))

        async def on_request(self, message, consumer, flow):
            text = message.value().text
            self.deliveries[text] += 1
            if text == "fail" and self.deliveries[text] == 1:
                raise RuntimeError("the handler fails once")
            await flow("response").send(Echo(text, self.deliveries[text]), message.properties())

    return EchoProcessor


async def serve_config(pubsub, requests):
    from trustgraph.schema import ConfigResponse, ConfigValue, config_response_queue

    responses = await pubsub.create_producer(config_response_queue, ConfigResponse)
    flow = json.dumps({"topics": {"request": REQUESTS, "response": RESPONSES}})
    values = [ConfigValue(type="processor:echo", key="main", value=flow, workspace="ws")]
    async for request in requests:
        matching = [value for value in values if value.type == request.value().type]
        await responses.send(ConfigResponse(version=1, values=matching), request.properties())
        await requests.acknowledge(request)


async def connect_client(backend):
    from trustgraph import base

    topics = {"request_topic": REQUESTS, "response_topic": RESPONSES}
    topics |= {"request_schema": Echo, "response_schema": Echo}
    if not hasattr(base, "get_pubsub"):
        from trustgraph.base.request_response_client import RequestResponseClient

        return await RequestResponseClient.create(backend=backend, **topics)
    from trustgraph.base.request_response_spec import RequestResponse

    client = RequestResponse(
        backend, "client", "client", request_metrics=None, response_metrics=None, **topics
    )
    await client.start()
    return client


def count_failures():
    from prometheus_client import REGISTRY

    samples = [sample for metric in REGISTRY.collect() for sample in metric.samples]
    errors = [sample for sample in samples if sample.labels.get("status") == "error"]
    return sum(sample.value for sample in errors if sample.name.endswith("_total"))


async def run_processor(flags):
    from trustgraph.schema import ConfigRequest, config_request_queue

    cls = processor_class()
    install_into_trustgraph()
    parser = argparse.ArgumentParser()
    cls.add_args(parser)
    params = vars(parser.parse_args(flags))
    pubsub = get_async_pubsub(ringlog_bootstrap_servers=params["ringlog_bootstrap_servers"])
    requests = await pubsub.create_consumer(config_request_queue, "config", ConfigRequest)
    # 2.7.15 subscribes in the background, so create the subscription before the first request.
    await (await pubsub.create_consumer(REQUESTS, "echo--ws--main--request", Echo)).close()
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(serve_config(pubsub, requests))
        processor = cls(**params, id="echo", taskgroup=tasks)
        await processor.start()
        await processor.pubsub.ensure_topic(RESPONSES)
        assert await processor.pubsub.topic_exists(RESPONSES)
        client = await connect_client(processor.pubsub)
        while text := (await asyncio.to_thread(sys.stdin.readline)).strip():
            if text == "metrics":
                print(json.dumps({"failures": count_failures()}), flush=True)
                continue
            if text == "during":
                print("sending", flush=True)
            response = await client.request(Echo(text), timeout=60)
            print(json.dumps(dataclasses.asdict(response)), flush=True)


if __name__ == "__main__":
    if sys.argv[1] == "schemas":
        round_trip_schemas()
    else:
        asyncio.run(run_processor(sys.argv[2:]))
