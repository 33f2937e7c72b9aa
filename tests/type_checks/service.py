"""A program with an app, a producer and a consumer passes mypy in strict mode."""

import asyncio

from redbroker import Consumer, Context, Job, Producer, RedBroker, Retry, Sent, blocking

app = RedBroker("redis://localhost:6379")
raw, lines = app.topic("raw"), app.topic("lines", value=str)
sums = app.topic("sums", key=str, value=list[int])


@lines.subscribe(group="g", retry=Retry(attempts=2), dlq="dead")
async def read(line: str, ctx: Context) -> None:
    await raw.send(line.encode(), key=b"k")
    await sums.send([len(line)], key=line)


mails = app.queue("mails", value=str, lock="2m", dlq=None, priorities=True)


@mails.worker(concurrency=2)
async def deliver(mail: str, job: Job) -> int:
    sent = await mails.send(mail, delay="30m", unique="one", priority="low", result=True)
    return len(sent.id) + job.attempt


@app.queue("numbers", value=int).worker
def count(number: int) -> None:
    print(mails.blocking.send("later", delay=30, result=True).result(timeout_s=1))


async def main() -> None:
    async with Producer(linger_ms=5) as producer, Consumer("lines", group_id="g") as consumer:
        deliveries = [producer.send_nowait("lines", b"v", headers={"a": "b"}) for _ in range(3)]
        everywhere: list[Sent] = await asyncio.gather(*deliveries)
        first: Sent = await asyncio.wait_for(asyncio.shield(deliveries[0]), 1)
        deliveries[0].add_done_callback(lambda delivery: print(delivery.result().offset, first, everywhere))
        await asyncio.wait([asyncio.ensure_future(each) for each in deliveries])
        async for record in consumer:
            print(record.key, record.offset + 1)


def without_async() -> None:
    with blocking.Producer() as producer, blocking.Consumer("lines") as consumer:
        print(producer.send_nowait("lines", b"v").result().offset, consumer.commit_nowait().result())
