// A kafkajs member of a consumer group. group_members.py describes its input and output.
const { Kafka, logLevel } = require("kafkajs");

const config = JSON.parse(process.argv[2]);
const write = (what) => process.stdout.write(JSON.stringify({ ...what, at: Date.now() / 1000 }) + "\n");

async function main() {
  const kafka = new Kafka({
    clientId: "member",
    brokers: config.bootstrap.split(","),
    logLevel: logLevel.ERROR,
    retry: { initialRetryTime: 50, maxRetryTime: 500, retries: 30 },
  });
  const consumer = kafka.consumer({
    groupId: config.group,
    sessionTimeout: config.session_timeout_ms,
    heartbeatInterval: config.heartbeat_ms,
    rebalanceTimeout: config.session_timeout_ms,
    maxWaitTimeInMs: 100,
  });
  consumer.on(consumer.events.GROUP_JOIN, ({ payload }) => {
    write({ assigned: (payload.memberAssignment[config.topic] || []).slice().sort((a, b) => a - b) });
  });
  consumer.on(consumer.events.CRASH, ({ payload }) => {
    // On a busy machine, a short session can expire. Other clients then join again by themselves.
    if (config.will_crash && !payload.restart && /not aware of this member/.test(payload.error.message)) {
      write({ assigned: [] });
      main().catch(fail);
    }
  });
  process.stdin.removeAllListeners("data");
  process.stdin.once("data", async () => {
    await consumer.disconnect();
    write({ left: true });
    process.exit(0);
  });
  await consumer.connect();
  await consumer.subscribe({ topic: config.topic, fromBeginning: true });
  await consumer.run({
    autoCommit: false,
    eachBatchAutoResolve: false,
    eachBatch: async ({ batch, heartbeat, isRunning, isStale, resolveOffset }) => {
      if (!isRunning() || isStale() || batch.messages.length === 0) return;
      for (const one of batch.messages) {
        write({ record: [batch.partition, Number(one.offset), Number(one.value.toString())] });
      }
      const next = String(Number(batch.lastOffset()) + 1);
      try {
        await consumer.commitOffsets([{ topic: batch.topic, partition: batch.partition, offset: next }]);
        resolveOffset(batch.lastOffset());
        write({ committed: true });
      } catch (error) {
        write({ rejected: error.type || error.name });
        throw error;
      }
      await heartbeat();
    },
  });
}

function fail(error) {
  console.error(error);
  process.exit(1);
}

main().catch(fail);
