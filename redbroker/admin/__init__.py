"""Every request and change of an operator, written once for the SDK's `Admin`, the commands and the console.

The way to a cluster:
    cluster.py                       the calls that all other modules use; there are two ways to make them:
    over_redis.py, security.py       make a change and write its audit line, also for Kafka's handlers
    remote/                          sends it to a worker
    caller.py                        who asks: what they may see and change, and their audit log
    client.py                        the SDK's `Admin`
    extensions.py                    what admin needs of features; `app/wiring/admin_extensions.py` supplies it.
                                     What concerns only one feature is in features/NAME/admin/

What an operator asks:
    reports/                         typed results as JSON, also through the Kafka port; problems/ lists the problems
    doctor/                          checks of Redis, of the settings and of the slots
    records/, trace/                 reads records; follows a key through all topics
    lag.py, lag_notes.py, counts.py  how far groups are behind, and how many records a topic has
    catching_up.py, history.py       waits until a group has caught up; what a topic has lost of its beginning
    applications.py, services.py     the names of stream applications; members by their service
    rules.py, sizing.py              the rules of the cluster; what a topic costs

What an operator changes. These modules check the permissions and the guards, and plan the change:
    topics.py, groups.py             effects.py and config_effects.py say what a change loses; losses.py, when to ask
    partitions.py                    adds partitions, unless the records of a key would lose their order
    topic_plans.py, group_plans.py   the plans that a command and its page both display; also acl_plans.py
    forgetting.py, group_retries.py  a group forgets a topic; the retry topics of a group
    renaming/                        `group rename` and `formerly=`. visible_renames.py lists past renames
    dead_letters/, skipped_events/   send records again. repeats.py warns first, letter_closers.py stores what was sent
    erasure/                         `topic erase`: removes the records of a key, and their copies
    giving_up.py                     gives up a waiting record. giving_up_outcome.py also waits for the result
    acls.py, users.py, quotas.py     who may do what, and how much
    problems.py                      dismisses a problem

What people type and read:
    lookups.py, names.py, positions.py, moments.py, config_files.py, config_units.py, folding.py, wording.py

A guard is a check that refuses a change which would damage data.
"""
