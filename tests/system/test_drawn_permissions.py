"""A user with drawn permissions tries each action on queues. Redis must only change as these permissions allow."""

import asyncio
import re
from random import Random

import pytest

from redbroker.cli import queue
from redbroker.features.jobs.storage.store import Calls
from redbroker.security.acls import AclBinding
from tests.support.repetitions import in_long, seeds
from tests.support.virtual_redis import VirtualRedis
from tests.support.virtual_time import VirtualLoop
from tests.system.permissions.actions import Action
from tests.system.permissions.commands import list_commands, list_console_actions
from tests.system.permissions.contents import Change, list_changes
from tests.system.permissions.effects import classify, get_queue
from tests.system.permissions.grants import (
    EVERYTHING,
    Grant,
    Grants,
    add_included,
    build_acls,
    draw_grants,
    on_topics,
    withhold,
)
from tests.system.permissions.renaming import list_renaming_actions
from tests.system.permissions.requests import CALLS, list_requests
from tests.system.permissions.scene import SECRET, Scene, build_scene
from tests.system.permissions.sdk import list_sdk_actions
from tests.system.permissions.stage import open_stage

pytestmark = pytest.mark.slow


ACTIONS = [*list_sdk_actions(), *list_requests(), *list_commands(), *list_console_actions(), *list_renaming_actions()]
DELETIONS = [action for action in ACTIONS if action.name.startswith("queue delete")]
"""They need the most permissions, one for each of their steps."""
OTHER_ACTIONS = [(action,) for action in ACTIONS if action not in DELETIONS]
each_action = pytest.mark.parametrize("action", ACTIONS, ids=lambda action: action.name)


@pytest.fixture(scope="module")
def scene() -> Scene:
    with pytest.MonkeyPatch.context() as patch, asyncio.Runner(loop_factory=VirtualLoop) as runner:
        return runner.run(build_scene(VirtualRedis(patch)))


def find_faults(scene: Scene, action: Action, grants: Grants, acls: list[AclBinding]) -> list[str]:
    """Try an action with ACLs that should give `grants`, and return a sentence for each fault."""
    with open_stage(scene, acls) as stage:
        before = stage.run(stage.load_contents())
        outcome = action.perform(stage)
        after_action = stage.run(stage.load_contents())
        now_s = stage.run(stage.do_background_work())
        after_work = stage.run(stage.load_contents())
    faults = []
    effects = {}
    for old, new in ((before, after_action), (after_action, after_work)):
        for change in list_changes(old, new, now_s):
            if effect := classify(change, old, new):
                effects[repr(change)] = effect
    for change, effect in effects.items():
        if not any(way <= grants for way in effect.ways):
            faults.append(f"{effect.meaning}, which needs one of {[sorted(way) for way in effect.ways]}: {change}")
        elif effect.owner is None:
            continue
        elif get_queue(effect.owner) not in (action.queue, *action.other_owners):
            faults.append(f"{effect.meaning} outside of its queue: {change}")
        elif action.is_whole and not outcome.has_succeeded:
            faults.append(f"fails, but {effect.meaning}: {change}")
    faults += find_lost_letters(list_changes(before, after_action, now_s))
    for topic in sorted(set(re.findall(rf"{SECRET}(\S+) ", outcome.output))):
        if not on_topics("read", topic) <= grants:
            faults.append(f"shows a value of {topic}")
    if action.needed <= grants:
        if not outcome.has_succeeded:
            faults.insert(0, f"fails with all permissions that the manual names: {outcome.output[-600:]!r}")
        elif action.changes and not effects:
            faults.append(f"has changed nothing: {outcome.output[-600:]}")
    if effects and action.changes is False:
        faults.append(f"should only look: {list(effects)}")
    return faults


def find_lost_letters(changes: list[Change]) -> list[str]:
    """Return a fault unless a job was stored for each dead letter that is now marked as resent."""
    marked_count = 0
    stored_count = 0
    for change in changes:
        if change.entry in ("resent", "dismissed") and change.new:
            sign = 1 if change.entry == "resent" else -1  # the field `resent` has the dismissed ones, too
            for first, last in re.findall(rb"(\d+)-(\d+)", change.new):
                marked_count += sign * (int(last) - int(first) + 1)
        elif change.key.endswith((":log", ":delayed_batches")) and change.old is None:
            stored_count += 1
    if marked_count > stored_count:
        return [f"marks {marked_count} dead letters as resent, but stores {stored_count} jobs"]
    return []


def check(scene: Scene, action: Action, grants: Grants, random: Random) -> None:
    faults = find_faults(scene, action, grants, build_acls(random, grants))
    missing = sorted(action.needed - grants)
    if faults:
        pytest.fail("\n".join([f"without {missing}, {action.name}", *faults[:4], f"the user has {sorted(grants)}"]))


def test_each_call_and_each_command_of_queues_is_tried() -> None:
    assert {call.name for call in CALLS} == {name for name in vars(Calls) if not name.startswith("_")}
    tried_commands = {action.name.split()[1] for action in ACTIONS if action.name.startswith("queue ")}
    assert tried_commands == {command.name or command.callback.__name__ for command in queue.app.registered_commands}


@each_action
def test_the_permissions_in_the_manual_are_enough(scene: Scene, action: Action) -> None:
    check(scene, action, add_included(action.needed), Random(action.name))


@each_action
def test_a_user_with_all_permissions_changes_only_the_named_queue(scene: Scene, action: Action) -> None:
    check(scene, action, EVERYTHING, Random(action.name))


@pytest.mark.parametrize("action", [*DELETIONS, *in_long(*OTHER_ACTIONS)], ids=lambda action: action.name)
def test_each_missing_permission_prevents_its_effects(scene: Scene, action: Action) -> None:
    for withheld in sorted(action.needed):
        check(scene, action, withhold(EVERYTHING, withheld), Random(f"{action.name} {withheld}"))


@each_action
@pytest.mark.parametrize("seed", seeds(quick=1, total=30))
def test_redis_changes_only_as_drawn_permissions_allow(scene: Scene, action: Action, seed: int) -> None:
    random = Random(f"{action.name} {seed}")
    check(scene, action, draw_grants(random, action.needed), random)


@pytest.mark.parametrize(
    ("name", "withheld", "fault"),
    [
        ("sdk send delayed", Grant("write", "topic", "a.jobs"), "adds or removes a delayed job"),
        ("sdk result", Grant("read", "topic", "a.jobs"), "shows a value of a.jobs"),
        ("service with another keep", Grant("alter_configs", "topic", "a.jobs"), "deletes records"),
        ("request read finished on a.jobs", Grant("read", "topic", "a.jobs"), "shows a value of a.jobs"),
        ("request end running on a.jobs", Grant("read", "group", "a.jobs"), "ends a job"),
        ("request take_permits on a.jobs", Grant("read", "group", "a.jobs"), "uses the limits of a queue"),
        ("request LockJobs", Grant("read", "topic", "a.jobs"), "shows a value of a.jobs"),
        ("queue jobs a.jobs --format json", Grant("read", "topic", "a.jobs.low"), "shows a value of a.jobs.low"),
        ("queue delete a.jobs --yes", Grant("delete", "topic", "a.jobs.dlq"), "deletes a topic"),
        ("console /queues/a.jobs pause", Grant("alter_configs", "group", "a.jobs"), "configures a group"),
    ],
)
def test_the_referee_finds_a_permission_that_is_not_checked(
    scene: Scene, name: str, withheld: Grant, fault: str
) -> None:
    [action] = [action for action in ACTIONS if action.name == name]
    real_grants = add_included(action.needed)
    faults = find_faults(scene, action, real_grants - {withheld}, build_acls(Random(0), real_grants))
    assert any(sentence.startswith(fault) for sentence in faults), faults
