"""The actions that rename the consumer group of team a, and delete it with its retry topic."""

from tests.system.permissions.actions import Action
from tests.system.permissions.commands import run_command, use_console
from tests.system.permissions.grants import NEW_RETRIES, OLD_RETRIES, on_group, on_topics


def list_renaming_actions() -> list[Action]:
    to_rename = on_group("read", "a.mailer") | on_group("read", "a.new") | on_topics("read", "a.orders")
    to_rename |= on_topics("read write", OLD_RETRIES) | on_topics("read write create", NEW_RETRIES)
    to_delete = on_group("delete", "a.mailer") | on_topics("delete", OLD_RETRIES) | on_topics("describe", "a.orders")
    actions = [
        run_command("group rename a.mailer a.new --yes", to_rename),
        use_console("/group/rename?name=a.mailer&to=a.new", to_rename, {}),
        run_command("group delete a.mailer --retry-topics --yes", to_delete),
        use_console("/group/delete?name=a.mailer&retry_topics=1&waiting=1000", to_delete, {}),
    ]
    owners = ("a.new", OLD_RETRIES, NEW_RETRIES)
    return [
        action._replace(queue="a.mailer", needed=needed, other_owners=owners)
        for action, needed in zip(actions, (to_rename, to_rename, to_delete, to_delete), strict=True)
    ]
