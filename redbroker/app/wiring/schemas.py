"""Creates the parts of schemas, for the topics that have one."""

from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from redbroker.features.schemas.app.topic_schema import TopicSchema
    from redbroker.features.schemas.registry import Registry
    from redbroker.settings.config import Settings


def create_topic_schema(topic: str, part: str, data_type: Any, schema: Any) -> TopicSchema:
    """Bind the user's `Schema` to the keys or the values of a topic. Raises TypeError if it does not fit."""
    from redbroker.features.schemas.app.topic_schema import TopicSchema

    return TopicSchema(topic, part, data_type, schema)


def create_schema_registry(settings: Settings, *, under_test: bool) -> Registry:
    """Return the client of an app's schema registry. A topic with a schema has imported its module already."""
    from redbroker.features.schemas.registry import create_app_registry

    return create_app_registry(settings, under_test=under_test)
