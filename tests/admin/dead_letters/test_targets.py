"""The headers of a dead letter reach only topics and queues that the user has named or seen."""

import asyncio
import random
from collections import Counter
from typing import Any
from uuid import uuid4

import pytest

from redbroker import Connection, Producer, RedBroker, Retry
from redbroker.features.jobs.app.job_results import JobError
from redbroker.features.jobs.storage.parts import JobParts
from tests.support.command import as_json, command
from tests.support.servers import Server

pytestmark = pytest.mark.slow


OWN_TOPICS = ("mails", "mails.high")
OTHER_TOPICS = ("mails.low", "payroll")
TOPICS = (*OWN_TOPICS, *OTHER_TOPICS)


@pytest.fixture
def storage(valkey: Server, monkeypatch: pytest.MonkeyPatch) -> Server:
    """A storage with three queues. `mails.low` is one of them, and no priority of `mails`."""

    async def create() -> None:
        app = RedBroker(valkey.unix_url)
        for name in ("mails", *OTHER_TOPICS):
            app.queue(name)
        async with app.sending():
            pass

    monkeypatch.setenv("REDBROKER_STORAGE_URL", valkey.unix_url)
    asyncio.run(create())
    command("topic", "create", "mails.high")
    return valkey


def bury(storage: Server, *all_headers: dict[str, str]) -> None:
    async def send() -> None:
        async with Connection(storage.unix_url) as connection, Producer(connection) as producer:
            for headers in all_headers:
                job = uuid4().hex.encode()  # dead letters with the same origin and value would be those of one job
                await producer.send("mails.dlq", job, headers={"redbroker-attempt": "1"} | headers, partition=0)

    asyncio.run(send())


def name_origin(topic: str) -> dict[str, str]:
    return {"redbroker-origin": f"{topic}/0/0/1"}


def draw_headers(draw: random.Random, target: str) -> dict[str, str]:
    """Return headers that name `target` in one of the three ways that there are."""
    group = {"redbroker-group": draw.choice(TOPICS)}
    other_origin = name_origin(draw.choice(TOPICS))
    resumed = {"redbroker-resume-topic": target, "redbroker-resume-value": "job"}
    of_share_group = {"__dlq.errors.topic": target, "__dlq.errors.partition": "0", "__dlq.errors.offset": "0"}
    return group | draw.choice([name_origin(target), other_origin | resumed, other_origin | of_share_group])


def count_records() -> Counter[str]:
    return +Counter({topic: len(command("consume", topic).lines) for topic in TOPICS})


def test_a_redrive_fills_only_its_queue_and_each_preview_is_what_happens(storage: Server) -> None:
    draw = random.Random(1)
    targets = draw.choices(TOPICS, k=60)
    bury(storage, *(draw_headers(draw, target) for target in targets))
    own_counts = Counter(target for target in targets if target in OWN_TOPICS)
    other_counts = Counter(targets) - own_counts

    plan = as_json("queue", "redrive", "mails", "--dry-run")
    assert (plan["records"], plan["targets"], plan["refused_targets"]) == (own_counts.total(), own_counts, other_counts)
    result = command("queue", "redrive", "mails", "--yes")
    assert result.code == 1
    for target, count in other_counts.items():
        assert f"{count} for {target}" in plan["dry_run"]
        assert f"{count} records not sent: it is for {target}, and not for the queue mails" in result.err
    assert count_records() == own_counts

    assert as_json("dlq", "resend", "mails.dlq", "--all", "--dry-run")["targets"] == other_counts
    assert command("dlq", "resend", "mails.dlq", "--all", "--yes").code == 0
    assert count_records() == Counter(targets)


def test_a_corrected_value_is_previewed_with_the_origin(storage: Server) -> None:
    bury(storage, name_origin("payroll") | {"redbroker-resume-topic": "mails"}, name_origin("mails.low"))
    preview = ("dlq", "resend", "mails.dlq", "0:0", "--dry-run")
    assert as_json(*preview)["targets"] == {"mails": 1}
    assert as_json(*preview, "--value", __file__)["targets"] == {"payroll": 1}


def test_an_answer_holds_only_for_the_topics_in_the_question(storage: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    def agree_slowly(sentence: str, **options: Any) -> bool:
        assert sentence == "resend 1 record of mails.dlq: 1 to mails"
        bury(storage, name_origin("payroll"), name_origin("mails"))
        return True

    bury(storage, name_origin("mails"))
    monkeypatch.setattr("redbroker.cli.dlq.confirm", agree_slowly)
    assert "it is for payroll, which the preview did not show" in command("dlq", "resend", "mails.dlq", "--all").err
    assert count_records() == {"mails": 2}


def test_a_dead_letter_does_not_reopen_the_job_of_another_queue(storage: Server) -> None:
    async def fail_job() -> str:
        app = RedBroker(storage.unix_url)
        payroll = app.queue("payroll", value=str, retry=Retry(attempts=1))

        @payroll.worker
        async def pay(name: str) -> None:
            raise ValueError(name)

        async with app:
            job = await payroll.send("ann", result=True)
            with pytest.raises(JobError):
                await job.result()
            return job.id

    async def has_failed(job_id: str) -> bool:
        async with Connection(storage.unix_url) as connection:
            state = await connection.engine.part(JobParts).results.read(job_id)
            return state is not None and state.has_failed

    job_id = asyncio.run(fail_job())
    bury(storage, name_origin("mails") | {"redbroker-group": "payroll", "job-id": job_id, "job-result": ""})
    assert command("queue", "redrive", "mails", "--yes").out == "resent 1 record: 1 to mails\n"
    assert asyncio.run(has_failed(job_id))


def test_the_queue_of_the_target_decides_whether_a_unique_key_is_free(storage: Server) -> None:
    async def finish_job() -> None:
        app = RedBroker(storage.unix_url)
        mails = app.queue("mails", value=str)
        began = asyncio.Event()

        @mails.worker
        async def send(address: str) -> None:
            began.set()

        async with app:
            await mails.send("ann", unique="order-7")
            await began.wait()

    asyncio.run(finish_job())
    bury(storage, name_origin("mails") | {"redbroker-group": "payroll", "job-id": "1", "job-unique": "order-7"})
    assert command("queue", "redrive", "mails", "--yes").out == "resent 1 record: 1 to mails\n"


def test_a_redrive_prefers_the_usual_topic_as_long_as_it_exists(storage: Server) -> None:
    async def choose_other_topic() -> None:
        app = RedBroker(storage.unix_url)
        app.queue("mails", dlq="failed")
        async with app:
            pass

    asyncio.run(choose_other_topic())
    bury(storage, name_origin("mails"))
    assert as_json("queue", "redrive", "mails", "--dry-run")["topic"] == "mails.dlq"
    result = command("queue", "redrive", "mails", "--yes")
    assert (result.code, result.out) == (0, "resent 1 record: 1 to mails\n")
    assert "'failed'" in result.err
    assert "--from" in result.err


def test_a_redrive_reads_another_dead_letter_topic_only_if_the_user_has_seen_it(storage: Server) -> None:
    async def bury_in_shared_topic() -> None:
        app = RedBroker(storage.unix_url)
        app.queue("reports", dlq="mails.dlq")
        async with app:
            pass

    asyncio.run(bury_in_shared_topic())
    bury(storage, name_origin("reports"), name_origin("payroll"))
    plan = as_json("queue", "redrive", "reports", "--dry-run")
    assert (plan["topic"], plan["targets"], plan["refused_targets"]) == ("mails.dlq", {"reports": 1}, {"payroll": 1})
    assert "redbroker dlq list mails.dlq" in command("queue", "jobs", "reports").out
    assert "--from" in command("queue", "redrive", "reports", "--yes").err
    assert not command("consume", "reports").lines
    result = command("queue", "redrive", "reports", "--yes", "--from", "mails.dlq")
    assert result.out == "resent 1 record: 1 to reports\n"
    assert command("queue", "delete", "reports", "--yes").code == 0
    assert len(command("consume", "mails.dlq").lines) == 2
