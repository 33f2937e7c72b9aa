"""Each setting of other Kafka clients works in the SDK, or its error says what to do instead."""

import inspect

import aiokafka
import kafka
import pytest

from redbroker.client.config import STORAGE_SETTINGS, ClientConfig, build_configs
from redbroker.client.consumer.config import ConsumerConfig
from redbroker.client.foreign_settings import get_advice
from redbroker.client.producer.config import ProducerConfig
from redbroker.settings.config import Settings

LIBRDKAFKA = {
    ProducerConfig: "queue.buffering.max.ms queue.buffering.max.messages queue.buffering.max.kbytes message.timeout.ms"
    " message.send.max.retries request.required.acks compression.codec compression.level security.protocol",
    ConsumerConfig: "group.protocol group.remote.assignor enable.auto.offset.store fetch.wait.max.ms fetch.min.bytes"
    " queued.min.messages queued.max.messages.kbytes fetch.message.max.bytes sasl.username ssl.ca.location",
}


def names(model: type[ClientConfig]) -> set[str]:
    """The settings of other Kafka clients of this kind."""
    others = (
        (aiokafka.AIOKafkaProducer, kafka.KafkaProducer)
        if model is ProducerConfig
        else (aiokafka.AIOKafkaConsumer, kafka.KafkaConsumer)
    )
    theirs = {*inspect.signature(others[0].__init__).parameters, *others[1].DEFAULT_CONFIG}
    return theirs - {"self", "loop", "topics"} | set(LIBRDKAFKA[model].split())


@pytest.mark.parametrize("model", [ProducerConfig, ConsumerConfig])
def test_every_setting_of_other_clients_works_or_has_advice(model: type[ClientConfig]) -> None:
    unknown = []
    for name in names(model):
        bare = name.replace(".", "_")
        ours = model.kafka_names.get(bare, bare)
        if ours not in {**model.model_fields, **Settings.model_fields} and get_advice(bare) is None:
            unknown.append(name)
    assert not unknown


def test_accepted_settings_have_no_advice() -> None:
    accepted = {*ConsumerConfig.model_fields, *ConsumerConfig.kafka_names, *STORAGE_SETTINGS}
    assert not [name for name in accepted if get_advice(name) is not None]


def test_the_names_of_other_clients_are_accepted() -> None:
    config, settings = build_configs(
        ProducerConfig, None, {"message.timeout.ms": 3_000, "batch.size": 1_000}, {"compression_type": "zstd"}
    )
    assert (config.delivery_timeout_ms, config.batch_bytes, config.compression) == (3_000, 1_000, "zstd")
    consumer, settings = build_configs(
        ConsumerConfig, None, {"max.poll.interval.ms": 9_000, "metadata.max.age.ms": 700}, {"session_timeout_ms": 6_000}
    )
    assert (consumer.rebalance_timeout_ms, consumer.session_timeout_ms) == (9_000, 6_000)
    assert settings.metadata_refresh_ms == 700
