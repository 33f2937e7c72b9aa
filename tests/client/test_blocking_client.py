"""The clients without async: in one thread, in many, interrupted, never closed."""

import asyncio
import inspect
import signal
import subprocess
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

import redbroker
from redbroker.base.errors import KafkaError
from redbroker.base.types import TopicPartition
from redbroker.blocking import Admin, Consumer, Producer, SendLimit
from redbroker.client import blocking_client
from redbroker.client.errors import DeliveryError
from redbroker.settings.config import SettingsError
from tests.support.servers import Server, wait_until
from tests.support.warm_python import WARM

pytestmark = pytest.mark.slow


ROOT = Path(__file__).parents[2]


def threads() -> int:
    return sum(thread.name == "redbroker" for thread in threading.enumerate())


def test_clients_share_one_thread_that_ends_with_the_last_client(valkey: Server) -> None:
    with Producer(valkey.unix_url, num_partitions=1) as producer, Admin(valkey.unix_url) as admin:
        assert threads() == 1
        sent = producer.send("t", b"v", key=b"k")
        assert (sent.topic, sent.offset) == ("t", 0)
        futures = [producer.send_nowait("t", b"%d" % n, partition=0) for n in range(100)]
        producer.flush(30)
        assert [future.result(30).offset for future in futures] == list(range(1, 101))
        assert [each.end for each in admin.describe_topic("t").partitions] == [101]
        assert admin.config.client_id == "redbroker"
    assert threads() == 0
    with pytest.raises(RuntimeError, match="This producer is not open: use it inside `with`"):
        producer.send("t", b"v")
    with producer:
        assert producer.send("t", b"v").offset == 101
    producer.close()


def test_errors_are_raised_by_the_call(valkey: Server) -> None:
    with Producer(valkey.unix_url) as producer, Admin(valkey.unix_url) as admin:
        with pytest.raises(DeliveryError, match="partitions 0 to 3, not 9"):
            producer.send("t", b"v", partition=9)
        with pytest.raises(KafkaError, match="There is no topic nope"):
            admin.delete_topic("nope")
        with pytest.raises(RuntimeError, match="open already"):
            producer.open()
        with pytest.raises(AttributeError):
            _ = admin.nothing
    with pytest.raises(SettingsError, match="did you mean linger_ms"):
        Producer(valkey.unix_url, linger=1)
    assert threads() == 0


def test_many_threads_can_use_one_producer(valkey: Server) -> None:
    with Producer(valkey.unix_url, num_partitions=1) as producer, ThreadPoolExecutor(4) as pool:
        offsets = pool.map(lambda _: producer.send("t", b"v", partition=0).offset, range(100), timeout=30)
        assert sorted(offsets) == list(range(100))


@pytest.mark.parametrize("end", ["flush", "close"])
def test_flush_and_close_wait_for_records_that_wait_for_buffer_space(valkey: Server, end: str) -> None:
    with Producer(valkey.unix_url, num_partitions=1, buffer_bytes=20_000) as producer:
        producer.send("t", b"v")
        valkey.command("CLIENT", "PAUSE", 300, "WRITE")
        futures = [producer.send_nowait("t", bytes(500)) for _ in range(1_000)]
        if end == "flush":
            producer.flush(30)
            assert producer.counts() == ({"t": 1_001}, {})
    assert [future.result(10).offset for future in futures] == list(range(1, 1_001))


def test_send_nowait_blocks_while_buffer_bytes_are_in_use(valkey: Server) -> None:
    with Producer(valkey.unix_url, buffer_bytes=1_000_000) as producer:
        producer.send("t", b"v")
        valkey.command("CLIENT", "PAUSE", 300, "WRITE")
        futures = []
        most = 0
        for _ in range(30):
            futures.append(producer.send_nowait("t", bytes(300_000)))
            most = max(most, sum(not future.done() for future in futures))
        assert most <= 4  # the last one may be stored, but not done yet


def blocked(limit: SendLimit) -> threading.Thread:
    """A thread that waits for the limit."""
    thread = threading.Thread(target=limit.acquire, args=(10,))
    thread.start()
    thread.join(0.05)
    assert thread.is_alive()
    return thread


def test_threads_wait_for_the_limit_of_records_and_of_bytes() -> None:
    limit = SendLimit(3, 100)
    limit.acquire(500)
    thread = blocked(limit)
    limit.release(500)
    thread.join(10)
    limit.acquire(10)
    limit.acquire(10)
    thread = blocked(limit)
    limit.release(10)
    thread.join(10)
    assert not thread.is_alive()


def send_numbers(server: Server, count: int) -> None:
    with Producer(server.unix_url, num_partitions=1) as producer:
        for future in [producer.send_nowait("t", b"%d" % n) for n in range(count)]:
            future.result(30)


def reader(server: Server, **settings: object) -> Consumer:
    return Consumer("t", storage=server.unix_url, auto_offset_reset="earliest", **settings)


def test_a_consumer_iterates_gets_many_seeks_and_commits(valkey: Server) -> None:
    send_numbers(valkey, 20)
    first = TopicPartition("t", 0)
    with reader(valkey, group_id="g") as consumer:
        seen = []
        for record in consumer:
            seen.append(record.value)
            if len(seen) == 5:
                break
        assert seen == [b"0", b"1", b"2", b"3", b"4"]
        assert next(consumer).offset == 5
        assert [record.offset for record in consumer.getmany(3, timeout_ms=10_000)] == [6, 7, 8]
        consumer.commit()
        committed = consumer.committed(first)[first]
        assert committed is not None and committed.offset == 9
        assert consumer.assignment() == {first}
        assert consumer.end_offsets(first) == {first: 20}
        valkey.command("CLIENT", "PAUSE", 200, "WRITE")
        future = consumer.commit_nowait({first: 5})
        assert not future.done()
        assert future.result(30) is None
        assert consumer.committed(first)[first] == (5, "", -1)
        consumer.seek(first, 19)
        assert consumer.getmany(timeout_ms=10_000)[0].value == b"19"
        consumer.pause(first)
        assert consumer.getmany(timeout_ms=10) == []
        consumer.resume(first)
        assert consumer.health().state == "joined"
        with pytest.raises(KafkaError):
            consumer.seek(TopicPartition("other", 0), 1)
    with pytest.raises(RuntimeError, match="This consumer is not open"):
        iter(consumer)
    assert threads() == 0


def test_after_an_error_in_the_block_the_last_record_is_read_again(valkey: Server) -> None:
    send_numbers(valkey, 3)
    with pytest.raises(ZeroDivisionError), reader(valkey, group_id="g") as consumer:
        assert next(consumer).offset == 0
        assert next(consumer).offset == 1
        raise ZeroDivisionError
    with reader(valkey, group_id="g") as consumer:
        assert next(consumer).offset == 1


@pytest.mark.parametrize("call", ["for", "getmany"])
def test_close_from_another_thread_ends_a_waiting_read(valkey: Server, call: str) -> None:
    send_numbers(valkey, 1)
    consumer = reader(valkey, group_id="g").open()
    waiting = threading.Event()
    seen = []
    errors = []

    def read() -> None:
        try:
            if call == "for":
                for record in consumer:
                    seen.append(record.offset)
                    waiting.set()
            else:
                seen.extend(record.offset for record in consumer.getmany(timeout_ms=30_000))
                waiting.set()
                consumer.getmany(timeout_ms=60_000)
        except RuntimeError as error:
            errors.append(str(error))

    worker = threading.Thread(target=read)
    worker.start()
    assert waiting.wait(30)
    consumer.close()
    worker.join(30)
    assert not worker.is_alive()
    assert seen == [0]
    assert errors in (
        [],
        ["This consumer was closed by another thread."],
        ["This consumer is not open: use it inside `with`."],
    )
    assert bool(errors) == (call == "getmany")
    assert threads() == 0


def test_close_does_not_commit_the_records_that_another_thread_just_read(valkey: Server) -> None:
    send_numbers(valkey, 2)
    consumer = reader(valkey, group_id="g").open()
    worker = threading.Thread(target=consumer.getmany, kwargs={"timeout_ms": 30_000})
    worker.start()
    worker.join(60)
    consumer.close()
    with reader(valkey, group_id="g") as again:
        assert next(again).offset == 0


def test_an_interrupt_ends_a_loop_that_waits_for_records(valkey: Server) -> None:
    send_numbers(valkey, 1)
    script = f"""
from redbroker.blocking import Consumer
try:
    with Consumer("t", storage={valkey.unix_url!r}, auto_offset_reset="earliest", group_id="g") as consumer:
        for record in consumer:
            print(record.offset, flush=True)
except KeyboardInterrupt:
    print("interrupted", flush=True)
"""
    process = subprocess.Popen([*WARM, "-c", script], cwd=ROOT, stdout=subprocess.PIPE, text=True)
    try:
        assert process.stdout is not None
        assert process.stdout.readline() == "0\n"
        process.send_signal(signal.SIGINT)
        output, _ = process.communicate(timeout=60)
    finally:
        process.kill()
    assert (output, process.returncode) == ("interrupted\n", 0)


@pytest.mark.parametrize("end", ["not closed", "interrupted", "forked"])
def test_a_script_that_does_not_close_its_producer_still_delivers(valkey: Server, end: str) -> None:
    script = f"""
import os, sys, threading, time
from redbroker.blocking import Producer
producer = Producer({valkey.unix_url!r}, linger_ms={60_000 if end == "interrupted" else 0}).open()
if {end!r} == "interrupted":
    def report():
        while not producer._client._state.incomplete:
            time.sleep(0.01)
        print("ready", flush=True)

    threading.Thread(target=report, daemon=True).start()
    try:
        producer.send("t", b"v", partition=0)
    except KeyboardInterrupt:
        print("interrupted", flush=True)
elif {end!r} == "forked":
    producer.send("t", b"v", partition=0)
    child = os.fork()
    if child == 0:
        try:
            producer.send("t", b"w")
        except RuntimeError:
            with producer:
                producer.send("t", b"x", partition=0)
            os._exit(0)
        os._exit(1)
    assert os.waitpid(child, 0)[1] == 0
else:
    producer.send_nowait("t", b"v", partition=0)
"""
    process = subprocess.Popen([*WARM, "-c", script], cwd=ROOT, stdout=subprocess.PIPE, text=True)
    try:
        assert process.stdout is not None
        if end == "interrupted":
            assert process.stdout.readline() == "ready\n"
            with Admin(valkey.unix_url) as admin:
                wait_until(lambda: bool(admin.list_topics()))  # the record is accepted
            process.send_signal(signal.SIGINT)
        output, _ = process.communicate(timeout=60)
    finally:
        process.kill()
    assert process.returncode == 0
    if end == "interrupted":
        assert output == "interrupted\n"
    with Admin(valkey.unix_url) as admin:
        assert admin.describe_topic("t").partitions[0].end == (2 if end == "forked" else 1)


def test_a_transaction_is_committed_or_aborted(valkey: Server) -> None:
    with Producer(valkey.unix_url) as producer:
        with producer.transaction() as t:
            t.send("orders", b"a", partition=0)
            t.send("orders", b"b", partition=0)
        with pytest.raises(ValueError, match="wrong"), producer.transaction() as t:
            t.send("orders", b"c", partition=0)
            raise ValueError("wrong")
        producer.send("orders", b"d", partition=0)
    with Consumer("orders", storage=valkey.unix_url, auto_offset_reset="earliest") as consumer:
        assert [next(consumer).value for _ in range(3)] == [b"a", b"b", b"d"]


def test_a_loop_over_transactions(valkey: Server) -> None:
    settings: Any = {"storage": valkey.unix_url, "auto_offset_reset": "earliest"}
    with Producer(valkey.unix_url) as producer, Consumer("orders", group_id="g", **settings) as consumer:
        for number in range(4):
            producer.send("orders", b"%d" % number, partition=0)
        with pytest.raises(ValueError, match="wrong"):
            for work in consumer.transactions(producer):
                work.send("results", b"wrong", partition=0)
                raise ValueError("wrong")
        seen = 0
        for work in consumer.transactions(producer, max_records=3):
            for record in work:
                work.send("results", record.value + b"!", partition=0)
            seen += len(work)
            if seen == 4:
                work.commit()
                break
        assert consumer.committed(TopicPartition("orders", 0))[TopicPartition("orders", 0)].offset == 4
    with Consumer("results", **settings) as results:
        assert [next(results).value for _ in range(4)] == [b"0!", b"1!", b"2!", b"3!"]


@pytest.mark.parametrize("client", [Admin, Consumer, Producer])
def test_the_blocking_clients_have_the_methods_of_the_async_ones(client: type) -> None:
    theirs = getattr(redbroker, client.__name__)
    names = {name for name in vars(theirs) if not name.startswith("_") and callable(getattr(theirs, name))}
    missing = {name for name in names if not callable(getattr(client, name, None))}
    not_needed = {"ready"} & names  # the blocking `send_nowait` waits
    assert missing == not_needed, "fix: add the method in redbroker/blocking.py, with from_sync or from_async"


def test_a_consumer_whose_close_is_interrupted_still_commits(valkey: Server) -> None:
    was_interrupted = threading.Event()

    class Interrupting(redbroker.RebalanceListener):
        async def on_revoked(self, partitions: object) -> None:
            while not was_interrupted.is_set():  # a signal just before the wait for a lock does not end that wait
                signal.pthread_kill(test_thread_id, signal.SIGUSR1)
                await asyncio.sleep(0.05)

    def interrupt_once(*_: object) -> None:
        if not was_interrupted.is_set():
            was_interrupted.set()
            raise redbroker.SoftTimeout

    send_numbers(valkey, 1)
    test_thread_id = threading.get_ident()
    earlier_handler = signal.signal(signal.SIGUSR1, interrupt_once)
    try:
        with Admin(valkey.unix_url) as admin:
            consumer = Consumer(storage=valkey.unix_url, auto_offset_reset="earliest", group_id="g").open()
            consumer.subscribe(["t"], listener=Interrupting())
            next(consumer)
            with pytest.raises(redbroker.SoftTimeout):
                consumer.close()
            wait_until(lambda: [commit.offset for commit in admin.offsets("g").values()] == [1])
    finally:
        signal.signal(signal.SIGUSR1, earlier_handler)


def test_these_tests_left_no_client_open() -> None:
    assert not blocking_client.OPEN_CLIENTS


@pytest.mark.parametrize("value", [b"for a missing topic", 1.5])
def test_a_producer_raises_the_unread_errors(valkey: Server, value: Any) -> None:
    with Producer(valkey.unix_url, auto_create_topics=False) as producer:
        with pytest.raises(DeliveryError):
            producer.send_nowait("missing", value).result(30)
        producer.send_nowait("missing", value).add_done_callback(lambda future: future.exception())
        producer.flush()
        producer.send_nowait("missing", value)
        with pytest.raises(DeliveryError, match=r"has not read: 1\."):
            producer.flush()
    with pytest.raises(DeliveryError), Producer(valkey.unix_url, auto_create_topics=False) as producer:
        producer.send_nowait("missing", value)


def test_a_close_in_finally_commits_the_last_record_unless_an_exception_passes(valkey: Server) -> None:
    def read_one(*, fails: bool) -> None:
        consumer = Consumer("orders", storage=valkey.unix_url, group_id="g", group_initial_rebalance_delay_ms=0).open()
        try:
            read.append(next(consumer).value)
            if fails:
                raise ZeroDivisionError
        finally:
            consumer.close()

    read = list[bytes]()
    with Producer(valkey.unix_url, num_partitions=1) as producer:
        producer.send("orders", b"tea")
        producer.send("orders", b"milk")
    with pytest.raises(ZeroDivisionError):
        read_one(fails=True)
    read_one(fails=False)
    read_one(fails=False)
    assert read == [b"tea", b"tea", b"milk"]


def test_a_block_that_ends_normally_commits_also_while_another_exception_is_handled(valkey: Server) -> None:
    with Producer(valkey.unix_url, num_partitions=1) as producer:
        producer.send("orders", b"tea")
        producer.send("orders", b"milk")
    try:
        raise KeyError("not in the cache")
    except KeyError:
        for value in (b"tea", b"milk"):
            with Consumer(
                "orders", storage=valkey.unix_url, group_id="g", group_initial_rebalance_delay_ms=0
            ) as reader:
                assert next(reader).value == value


def test_frameworks_and_mocks_take_send_for_a_synchronous_function() -> None:
    assert not inspect.iscoroutinefunction(Producer.send)
