"""The config tables are consistent with each other and with the settings."""

import pytest

from redbroker.settings.config import Settings
from redbroker.settings.kafka_configs.tables import BROKER_CONFIGS, GROUP_CONFIGS, TOPIC_CONFIGS
from redbroker.settings.kafka_configs.without_effect import TOPIC_CONFIGS_WITHOUT_EFFECT


@pytest.mark.parametrize("table", [TOPIC_CONFIGS, BROKER_CONFIGS, GROUP_CONFIGS])
def test_every_default_passes_its_own_check(table):
    for config in table.values():
        if config.default is not None:
            assert config.check(config.default) == config.default


def test_the_topic_configs_without_effect_are_those_whose_documentation_says_so():
    documented = {name for name, config in TOPIC_CONFIGS.items() if "No effect" in config.documentation}
    assert documented == TOPIC_CONFIGS_WITHOUT_EFFECT


def test_every_synonym_is_a_broker_config():
    for config in TOPIC_CONFIGS.values():
        assert all(synonym.name in BROKER_CONFIGS for synonym in config.synonyms)


def test_every_setting_of_a_broker_config_exists():
    settings = {config.setting for config in BROKER_CONFIGS.values() if config.setting}
    assert settings <= Settings.model_fields.keys()
