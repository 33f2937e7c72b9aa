"""Commands through the Kafka port: a team does its work with a Kafka user, and sees the same as over Redis."""

import asyncio
import os
import re
import shlex
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from redbroker import RedBroker, Retry, TopicPartition, blocking
from redbroker.app.wiring.engine import open_engine
from redbroker.base.errors import KafkaError
from redbroker.engine import Engine
from redbroker.engine.groups.offsets import Commit
from redbroker.engine.rules.share_group import ShareHeartbeat
from redbroker.features.streams.admin.applications import get_application_store
from redbroker.settings.config import Settings
from tests.support.command import command
from tests.support.repetitions import in_long
from tests.support.teams import Teams, running_teams
from tests.support.transactions import TransactionalProducer
from tests.support.waiting import until

pytestmark = pytest.mark.slow


def in_redis(teams: Teams, work: Any) -> Any:
    async def whole() -> Any:
        async with open_engine(Settings(storage_url=teams.storage.url)) as engine:
            return await work(engine)

    return asyncio.run(whole())


def test_a_week_of_a_team(teams: Teams) -> None:
    alice = teams.user("alice")
    handled = []
    broken = {"bad"}

    def serve(done: Any) -> None:
        """The service of the team."""

        async def whole() -> None:
            app = RedBroker(teams.storage.url)

            @app.topic("a.orders", value=str).subscribe(group="a.billing", retry=Retry(attempts=1), dlq="a.dead")
            async def bill(order: str) -> None:
                if order in broken:
                    raise ValueError("no such customer")
                handled.append(order)

            async with app:
                await until(done)

        asyncio.run(whole())

    assert alice.out("topic create a.orders -p 1 -c retention.ms=3d") == "created a.orders with 1 partition\n"
    alice.out("produce a.orders --file", teams.file("orders", "one\nbad\ntwo\n"))
    assert alice.out("consume a.orders") == "one\nbad\ntwo\n"
    serve(lambda: len(handled) == 2)
    assert alice("lag a.billing --max 0").code == 0

    alice.out("produce a.orders --file", teams.file("orders", "three\n"))
    assert alice("lag --max 0").code == 3
    assert [row["lag"] for row in alice.json("lag a.billing")] == [1]

    assert alice.json("dlq list") == [{"topic": "a.dead", "waiting": 1, "resent": 0, "dismissed": 0}]
    assert "ValueError: no such customer" in alice.out("dlq show a.dead")
    broken.clear()
    assert alice.out("dlq resend a.dead --all --yes") == "resent 1 record: 1 to a.orders\n"
    assert (
        alice.out("dlq resend a.dead --all --yes") == teams.redis.out("dlq resend a.dead -a -y") == "resent 0 records\n"
    )
    serve(lambda: len(handled) == 4)
    assert handled == ["one", "two", "three", "bad"]

    assert "moved 1 partition" in alice.out("group seek a.billing --to -2 --yes")
    serve(lambda: len(handled) == 6)
    assert handled[4:] == ["three", "bad"]

    assert alice.json("topic config a.orders --set cleanup.policy=delete --unset retention.ms") == [
        {"config": "cleanup.policy", "value": "delete", "source": "topic"}
    ]
    assert alice.out("topic add-partitions a.orders --to 2") == "grew a.orders from 1 to 2 partitions\n"
    assert alice.json("topic trim a.orders --before 4 -p 0 --yes") == [{"partition": 0, "start": 4}]
    alice.out("group delete a.billing --yes")
    alice.out("topic delete a.orders a.dead --yes")
    assert not [row for row in teams.redis.json("topic list") + teams.redis.json("lag") if "a.orders" in str(row)]


@pytest.fixture(scope="module")
def shop(teams: Teams) -> Teams:
    """What bob has: records, markers, groups of two types, dead letters, and an open transaction."""

    async def fill(engine: Engine) -> None:
        topic = await engine.topics.create("b.orders", 2, {"retention.ms": "86400000"})
        for name, commit in (("b.done", True), ("b.failed", False)):
            producer = TransactionalProducer(engine, name)
            await producer.begin()
            await producer.write(topic, 0, name.encode(), b"second")
            await producer.end(commit=commit)
        producer = TransactionalProducer(engine, "b.open")
        await producer.begin(timeout_ms=600_000)
        await producer.write(topic, 1, b"open")
        await producer.commit_offset("b.billing", Commit("b.orders", 1, 0))
        await engine.groups.share_heartbeat("b.jobs", ShareHeartbeat("m", 0, topics=("b.orders",)))
        await engine.groups.share_heartbeat("b.jobs", ShareHeartbeat("m", -1))

    in_redis(teams, fill)
    teams.redis.out("group seek b.billing --to start -t b.orders:0 -y")
    teams.redis.out("group seek b.jobs --to start -t b.orders -y")
    teams.bury("b.dead", "b.orders", 3)
    teams.redis.out("dlq resend b.dead 0:1 -y")
    teams.user("bob").out("dlq dismiss b.dead 0:2 -y")
    teams.redis.out("quota set --user bob --client-id etl --produce 10MB/s")
    return teams


SAME = """\
topic list --sizes
topic describe b.orders
topic describe b.order
topic config b.orders --all
topic config b.orders --set cleanup.policy=compact --unset retention.ms --dry-run
topic config b.orders --set retention.ms=never
topic create b.new -c retention.ms=1h --dry-run
topic add-partitions b.orders --to 3 --dry-run
topic trim b.orders --before end --dry-run
topic delete b.orders --dry-run
consume b.orders -p 0 -kH
consume b.orders -p 1
consume b.orders -p 0 --offset -2
consume b.dead --offset @1d --count 2
group list
group describe b.billing
group describe b.jobs
group describe b.biling
group seek b.billing --by 1 --dry-run
group delete b.jobs --dry-run
lag
lag b.jobs
dlq list
dlq list b.dead
dlq show b.dead 0:0
dlq resend b.dead --all --dry-run
dlq dismiss b.dead --all --dry-run
transaction list
transaction describe b.open
transaction abort b.done --yes
user list
acl list
acl list bob --topic b.orders
quota list
"""


@pytest.mark.parametrize("form", ["json", *in_long("text")])
@pytest.mark.parametrize("line", SAME.splitlines())
def test_the_output_is_the_same_as_over_redis(shop: Teams, line: str, form: str) -> None:
    def without_ages(text: str) -> str:
        text = re.sub(r'"(lag_s|due_s|open_s|memory)":\s*[\d.]+|\b[\d.]+ (ms|s|min)\b', "", text)
        return " ".join(re.sub(r'"coordinator":\s*"\S+?"|coordinator \S+', "", text).split())  # of another listener

    first = shop.user("admin")(line, "--format", form)
    second = shop.redis(line, "--format", form)
    assert first.out or first.err
    assert [first.code, *map(without_ages, first[1:])] == [second.code, *map(without_ages, second[1:])]


REFUSED = {
    "topic create b.mine": (
        "Create Topic. Unless an ACL denies it, an administrator can add it:"
        " redbroker acl add alice -o create --topic b."
    ),
    "topic describe b.orders": "Describe Topic",
    "topic describe b.missing": "Describe Topic",
    "topic config b.orders --set retention.ms=1": "Describe Topic",
    "topic add-partitions b.orders --to 9": "Describe Topic",
    "topic trim b.orders --before end -y": "Describe Topic",
    "topic delete b.orders -y": "Describe Topic",
    "consume b.orders": "Describe Topic",
    "produce b.orders --file /dev/null": "Describe Topic",
    "dlq list b.dead": "Describe Topic",
    "dlq resend b.dead --all -y": "Describe Topic",
    "lag b.billing": "Describe Group",
    "group describe b.billing": "Describe Group",
    "group seek b.billing --to end -y": "Describe Group",
    "group delete b.billing -y": "Delete Group",
    "transaction describe b.open": "Describe TransactionalId",
    "transaction abort b.open -y": "Describe TransactionalId",
    "user list": "Describe Cluster",
    "user delete bob -y": "Describe Cluster",
    "acl add alice -o all --cluster": "Describe Cluster",
    "acl list": "Describe Cluster",
    "quota list": "DescribeConfigs Cluster",
    "quota remove --user bob": "DescribeConfigs Cluster",
}


@pytest.mark.parametrize("line", REFUSED)
def test_a_team_is_refused_elsewhere_with_the_right_that_it_lacks(shop: Teams, line: str) -> None:
    assert f"User:alice does not have the permission {REFUSED[line]}" in shop.user("alice").error(line)


def test_lists_have_only_what_a_team_may_see(shop: Teams) -> None:
    for line in ("topic list --sizes", "group list", "lag", "dlq list", "transaction list"):
        assert "b." in shop.user("bob").out(line)
        assert "b." not in shop.user("alice").out(line)


def test_a_user_who_may_only_look_changes_nothing(shop: Teams) -> None:
    admin = shop.user("admin")
    lines = shop.file("lines", "x\n")
    admin.out("user create carol --password-file", shop.file("carol", "carol-secret"))
    admin.out("acl add carol -o describe --topic b.* --group b.* --transactional-id b.* --cluster")
    admin.out("acl add carol -o read --topic b.dead")
    admin.out("topic create b.done -p 1")  # empty, so that only its report is read
    carol = shop.user("carol", password="carol-secret")
    assert carol.json("lag b.billing")[0]["lag"] > 0
    [hidden], [seen] = (each.json("transaction describe b.open")["partitions"] for each in (carol, admin))
    assert hidden == seen | {"first_offset": None, "withheld": None} and seen["withheld"]
    assert "offsets need the permission Read" in carol.out("transaction describe b.open")
    for line, right in {
        "topic describe b.orders": "DescribeConfigs Topic",
        "topic config b.orders --set retention.ms=1": "AlterConfigs Topic",
        "topic add-partitions b.orders --to 9": "Alter Topic",
        "topic trim b.orders --before end -y": "Delete Topic",
        "topic delete b.orders -y": "Delete Topic",
        "consume b.orders": "Read Topic",
        "dlq list b.done": "Read Topic",
        f"produce b.orders --file {lines}": "Write Topic",
        "dlq resend b.dead --all -y": "Write Topic",
        "dlq dismiss b.dead --all -y": "Write Topic",
        "group seek b.billing --to end -y": "Read Topic",
        "group seek b.billing --to end -t b.dead -y": "Read Group",
        "group delete b.jobs -y": "Delete Group",
        "transaction abort b.open -y": "Write TransactionalId",
        "user delete bob -y": "Alter Cluster",
        "acl remove bob -y": "Alter Cluster",
    }.items():
        assert f"User:carol does not have the permission {right}." in carol.error(line), line
    admin.out("topic delete b.done -y")
    admin.out("acl remove carol -y")
    admin.out("user delete carol -y")
    assert "carol" not in shop.redis.out("acl list") + shop.redis.out("user list")


def test_reports_hide_the_topics_and_groups_of_others(shop: Teams) -> None:
    async def fill(engine: Engine) -> None:
        producer = TransactionalProducer(engine, "a.mixed")
        await producer.begin()
        await producer.write(await engine.topics.create("c.secret", 1))
        await producer.commit_offset("c.hidden", Commit("c.secret", 0, 0))
        await engine.groups.share_heartbeat("a.shared", ShareHeartbeat("m", 0, topics=("c.secret",)))

    in_redis(shop, fill)
    shop.redis.out("group seek a.mixed --to start -t c.secret -y")
    alice = shop.user("alice")
    assert "only topics that you may not describe" in alice("lag a.mixed --max 0").out
    assert alice("lag a.mixed --max 0").code == 1 and "secret" not in alice("lag").out
    for line in ("group describe a.mixed", "group describe a.shared", "transaction describe a.mixed"):
        assert "c.secret" in shop.redis.out(line, "--format", "json")
        assert not re.search("secret|hidden", alice.out(line, "--format", "json"))
    assert not re.search("secret|hidden", alice.out("transaction list"))
    shop.redis.out("group delete a.mixed -y")
    assert alice.json("transaction abort a.mixed -y") == {"transactional_id": "a.mixed", "aborted": True}
    assert shop.redis.json("transaction describe a.mixed")["state"] == "CompleteAbort"


def test_the_offsets_of_a_share_group_move(shop: Teams) -> None:
    shop.user("bob").out("group seek b.jobs --to 1 -t b.orders:0 -y")
    assert shop.redis.json("group describe b.jobs")["partitions"][0]["committed"] == 1


def test_the_state_of_a_stream_application_is_protected(teams: Teams) -> None:
    async def run() -> None:
        app = RedBroker(teams.storage.url, application_id="c.counter")
        app.stream("a.visits", value=str).group_by_key().count(store="counts")
        async with app, open_engine(Settings(storage_url=teams.storage.url)) as engine:
            await until(lambda: get_application_store(engine).read("c.counter"))

    alice = teams.user("alice")
    alice.out("topic create a.visits -p 1")
    asyncio.run(run())
    assert "application that you may not see has state" in alice.error("topic add-partitions a.visits --to 2")
    assert "its state" in teams.user("admin").error("group delete c.counter -y")


def test_a_letter_for_the_topic_of_others_is_not_sent(shop: Teams) -> None:
    alice = shop.user("alice")
    alice.out("topic create a.mail")
    shop.bury("a.letters", "b.orders")
    shop.bury("a.letters", "a.mail", 150)
    result = alice("dlq resend a.letters --all -y")
    assert (result.code, result.out) == (1, "resent 150 records: 150 to a.mail\n")
    assert "1 record not sent" in result.err and "User:alice does not have the permission" in result.err
    assert {"topic": "a.letters", "waiting": 1, "resent": 150, "dismissed": 0} in shop.redis.json("dlq list")
    assert sorted(alice("consume a.mail").lines) == sorted(f"v{number}" for number in range(150))


def test_an_administrator_changes_users_and_quotas(teams: Teams) -> None:
    admin = teams.user("admin")
    admin.out("user create a,b=c --password-file", teams.file("new", "first secret ü"))
    admin.out("acl add a,b=c -o all --cluster")
    first, second = (teams.user("a,b=c", password=each) for each in ("first secret ü", "second-secret"))
    first.out("user create a,b=c --replace --password-file", teams.file("new", "second-secret"))
    assert "SASL_AUTHENTICATION_FAILED" in first.error("user list")
    admin.out(
        "user create a,b=c --replace --mechanism SCRAM-SHA-512 --password-file", teams.file("new", "second-secret")
    )
    assert {"user": "a,b=c", "mechanisms": ["SCRAM-SHA-512"]} in second.json("user list")

    assert second.json("quota set --ip * --connections 5000/s")["connection_creation_rate"] == 5000
    assert "5000/s" in teams.redis.out("quota list")
    second.out("quota remove --ip *")
    assert "5000/s" not in teams.redis.out("quota list")
    second.out("user delete a,b=c -y")
    assert "a,b=c" not in teams.redis.out("user list")


def prepare_manual(teams: Teams, folder: Path) -> tuple[str, str, str]:
    """Write the files of the manual's page. Returns the operator's commands, one with flags, and the team's."""
    page = (Path(__file__).parents[3] / "docs/guides/security.md").read_text()
    address = teams.servers.addresses["sasl_ssl"]
    _, rest = page.replace("localhost:9094", address).split("## One cluster for many teams\n")
    section, _, _ = rest.partition("\n## ")
    operator, _of_service, flags, settings, team = re.findall(r"```\w+\n(.*?)```", section, re.DOTALL)
    shutil.copy(teams.servers.authority.ca, folder / "tls.crt")
    (folder / "shop.password").write_text("shop-secret\n")
    (folder / "team.toml").write_text(settings)
    return operator, flags, team


def test_the_commands_of_the_manual_work(teams: Teams, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def run(line: str) -> str:
        before, _, arguments = line.partition("redbroker ")
        words = shlex.split(arguments, comments=True)
        if before:
            _echo, text, _pipe = shlex.split(before)
            words += ["--file", teams.file("piped", text)]
        result = command(*words)
        assert result.code == 0, (line, result)
        return result.out

    operator, flags, team = prepare_manual(teams, tmp_path)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOME", str(tmp_path))
    for line in operator.splitlines():
        run(f"{line} --storage {teams.storage.url}")
    run(flags)
    monkeypatch.setenv("REDBROKER_CONFIG", "team.toml")
    printed = "".join(run(line) for line in team.splitlines())
    assert "\nhello\n" in printed and "moved 3 partitions of shop.billing" in printed


@pytest.mark.long
def test_the_commands_of_the_manual_work_in_a_shell(tmp_path: Path) -> None:
    """It has a worker of its own, because the commands create a user and a topic."""
    with running_teams(tmp_path) as teams:
        operator, flags, team = prepare_manual(teams, tmp_path)
        script = f"(export REDBROKER_STORAGE_URL={teams.storage.url}\n{operator})\n{flags}"
        script += f"export REDBROKER_CONFIG=team.toml\n{team}"
        env = os.environ | {"HOME": str(tmp_path), "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}
        done = subprocess.run(
            ["bash", "-ec", script], cwd=tmp_path, env=env, capture_output=True, text=True, check=False
        )
    assert done.returncode == 0, done.stderr
    assert "\nhello\n" in done.stdout and "moved 3 partitions of shop.billing" in done.stdout


def test_notes_explain_what_has_another_effect_than_expected(teams: Teams) -> None:
    admin = teams.user("admin")
    alice = teams.user("alice")
    alice.out("topic create a.denied")
    assert "creates the group a.billing" in alice("group seek a.billing --to end -t a.denied -y").err
    assert "did you mean a.billing?" in alice("group seek a.biling --to end -t a.denied --dry-run").err
    assert not alice("group seek a.billing --to end -y").err
    admin.out("acl add alice --deny -o read --topic a.den*")
    assert "Read Topic" in alice.error("consume a.denied"), "also if it is empty"
    assert "still wins: DENY User:alice READ" in admin("acl add alice -o read --topic a.denied").err
    assert not admin("acl add alice -o write --topic a.denied").err
    assert "not UTF-8" in teams.redis.error("acl add bob -o read --group \udcff")


def test_a_team_sees_only_its_own_memory(teams: Teams) -> None:
    for name in ("a.heavy", "b.heavy"):
        teams.redis.out(f"topic create {name}")
    seen = teams.user("alice").json("memory")
    whole = teams.user("admin").json("memory")
    assert seen["used_bytes"] is None and all(each["name"].startswith("a.") for each in seen["parts"])
    [own] = [each for each in seen["parts"] if each["name"] == "a.heavy"]
    assert own in whole["parts"] and sum(each["memory_bytes"] for each in whole["parts"]) == whole["used_bytes"]


def test_a_team_uses_the_admin_client_for_its_own_names(shop: Teams) -> None:
    url = f"kafka+sasl_plaintext://{shop.servers.addresses['sasl_plaintext']}"
    zero = TopicPartition("a.sdk", 0)
    with blocking.Admin(url, kafka_username="alice", kafka_password_file=shop.file("sdk", "alice-secret")) as admin:
        admin.create_topic("a.sdk", 1)
        admin.add_partitions("a.sdk", 2)
        admin.alter_configs("a.sdk", {"retention.ms": "3d"})
        assert admin.seek("a.sdk", {zero: "end"}) == admin.trim({zero: "end"}) == {zero: 0}
        with blocking.Admin(shop.storage.url) as direct:
            for method in ("describe_topic", "configs", "describe_group", "offsets"):
                assert getattr(admin, method)("a.sdk") == getattr(direct, method)("a.sdk")
            assert admin.describe_cluster().cluster_id == direct.describe_cluster().cluster_id
        assert {name[:2] for name in admin.list_topics()} == {each.name[:2] for each in admin.list_groups()} == {"a."}
        for call in (admin.create_topic, admin.describe_topic, admin.delete_topic, admin.offsets, admin.delete_group):
            with pytest.raises(KafkaError, match="redbroker acl add"):
                call("b.orders")
        admin.delete_group("a.sdk")
        admin.delete_topic("a.sdk")


def test_commands_use_the_url_of_a_service(shop: Teams, monkeypatch: pytest.MonkeyPatch) -> None:
    url = f"kafka+sasl_plaintext://{shop.servers.addresses['sasl_plaintext']}"
    login = "--user", "bob", "--password-file", str(shop.file("pod", "bob-secret"))
    assert "b.orders" in command(*login, "topic", "list", "--storage", url).out
    for name, value in {"STORAGE_URL": url, "KAFKA_USERNAME": "bob", "KAFKA_PASSWORD_FILE": login[-1]}.items():
        monkeypatch.setenv(f"REDBROKER_{name}", value)
    assert "b.orders" in command("topic", "list").out
    assert command("queue", "list").code == 0
    for line in ("worker", "dev", "doctor", "console", "streams list"):
        result = command(*line.split())
        assert result.code and "needs Redis" in result.err and result.err.count("\n") == 1, line


def test_only_an_accepted_csv_file_creates_a_topic(teams: Teams) -> None:
    alice = teams.user("alice")
    file = teams.file("rows", "id;name\n007;Bond")
    produce = f"produce a.rows --csv --key id --file {file}"
    assert "partitions 0 to 3, not 4" in alice.error(produce, "-p", "4")
    assert "does not have the permission" in teams.user("bob").error(produce)
    assert "a.rows" not in alice.out("topic list")
    alice.out(produce)
    assert alice.out("consume a.rows -k") == '007\t{"id":"007","name":"Bond"}\n'
    alice.out("topic delete a.rows -y")
