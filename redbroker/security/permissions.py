"""Kafka's permissions: an operation on a type of resource."""

import enum

from redbroker.base.command_lines import format_command
from redbroker.base.errors import ErrorCode
from redbroker.security.acls import Operation, ResourceType

ERRORS = {
    ResourceType.TOPIC: ErrorCode.TOPIC_AUTHORIZATION_FAILED,
    ResourceType.GROUP: ErrorCode.GROUP_AUTHORIZATION_FAILED,
    ResourceType.CLUSTER: ErrorCode.CLUSTER_AUTHORIZATION_FAILED,
    ResourceType.TRANSACTIONAL_ID: ErrorCode.TRANSACTIONAL_ID_AUTHORIZATION_FAILED,
}
"""The error for a client without a permission, by the type of the resource."""
NAME_CHARACTERS_MAX = 249


class Permission(enum.Enum):
    """An operation on a type of resource: every combination that Kafka has."""

    READ_TOPIC = Operation.READ, ResourceType.TOPIC
    WRITE_TOPIC = Operation.WRITE, ResourceType.TOPIC
    CREATE_TOPIC = Operation.CREATE, ResourceType.TOPIC
    DELETE_TOPIC = Operation.DELETE, ResourceType.TOPIC
    ALTER_TOPIC = Operation.ALTER, ResourceType.TOPIC
    DESCRIBE_TOPIC = Operation.DESCRIBE, ResourceType.TOPIC
    DESCRIBE_CONFIGS_TOPIC = Operation.DESCRIBE_CONFIGS, ResourceType.TOPIC
    ALTER_CONFIGS_TOPIC = Operation.ALTER_CONFIGS, ResourceType.TOPIC

    READ_GROUP = Operation.READ, ResourceType.GROUP
    DELETE_GROUP = Operation.DELETE, ResourceType.GROUP
    DESCRIBE_GROUP = Operation.DESCRIBE, ResourceType.GROUP
    DESCRIBE_CONFIGS_GROUP = Operation.DESCRIBE_CONFIGS, ResourceType.GROUP
    ALTER_CONFIGS_GROUP = Operation.ALTER_CONFIGS, ResourceType.GROUP

    CREATE_CLUSTER = Operation.CREATE, ResourceType.CLUSTER
    DELETE_CLUSTER = Operation.DELETE, ResourceType.CLUSTER
    ALTER_CLUSTER = Operation.ALTER, ResourceType.CLUSTER
    DESCRIBE_CLUSTER = Operation.DESCRIBE, ResourceType.CLUSTER
    CLUSTER_ACTION_CLUSTER = Operation.CLUSTER_ACTION, ResourceType.CLUSTER
    DESCRIBE_CONFIGS_CLUSTER = Operation.DESCRIBE_CONFIGS, ResourceType.CLUSTER
    ALTER_CONFIGS_CLUSTER = Operation.ALTER_CONFIGS, ResourceType.CLUSTER
    IDEMPOTENT_WRITE_CLUSTER = Operation.IDEMPOTENT_WRITE, ResourceType.CLUSTER

    WRITE_TRANSACTIONAL_ID = Operation.WRITE, ResourceType.TRANSACTIONAL_ID
    DESCRIBE_TRANSACTIONAL_ID = Operation.DESCRIBE, ResourceType.TRANSACTIONAL_ID

    def __init__(self, operation: Operation, resource_type: ResourceType) -> None:
        self.operation = operation
        self.resource_type = resource_type
        self.error_code = ERRORS[resource_type]

    __hash__ = object.__hash__  # that of enum.Enum is slow, and each request needs it

    def __str__(self) -> str:
        """Return for example "DescribeConfigs Topic"."""
        return " ".join(part.name.title().replace("_", "") for part in self.value)

    def format_missing(self, principal: str, name: str) -> str:
        """Return the error message for a principal without this permission on the resource `name`.

        If possible, the message ends with the command that adds the permission.
        """
        message = f"{principal} does not have the permission {self}."
        # The command would not work for such a name: it would reject the name, or take its `*` for a wildcard.
        if len(name) > NAME_CHARACTERS_MAX or "*" in name:
            return message
        operation_name, type_name = (part.name.lower().replace("_", "-") for part in self.value)
        resource_option = ["--cluster"] if type_name == "cluster" else [f"--{type_name}", name]
        user = principal.removeprefix("User:")
        command = format_command("acl add", user, options=["-o", operation_name, *resource_option])
        return f"{message} Unless an ACL denies it, an administrator can add it: {command}"
