// A KafkaJS program: it produces COUNT records in two halves. After each half, a new group member
// reads and commits it. It prints each value that it reads.
//
// Usage: node kafkajs.js ADDRESS TOPIC GROUP COUNT
const { Kafka, CompressionTypes, Partitioners, logLevel } = require("kafkajs");

const [address, topic, groupId, count] = process.argv.slice(2);
const kafka = new Kafka({ brokers: [address], logLevel: logLevel.NOTHING });

async function consume(left) {
  const consumer = kafka.consumer({ groupId, maxWaitTimeInMs: 200 });
  await consumer.connect();
  await consumer.subscribe({ topic, fromBeginning: true });
  await new Promise((resolve, reject) => {
    consumer.on(consumer.events.CRASH, ({ payload }) => payload.restart || reject(payload.error));
    const eachMessage = async ({ message }) => {
      console.log(message.value.toString());
      if (--left === 0) resolve();
    };
    consumer.run({ eachMessage }).catch(reject);
  });
  await consumer.disconnect();
}

async function main() {
  const createPartitioner = Partitioners.DefaultPartitioner;
  const producer = kafka.producer({ idempotent: true, createPartitioner });
  await producer.connect();
  const all = Array.from({ length: count }, (_, number) => String(number));
  for (const half of [all.slice(0, count / 2), all.slice(count / 2)]) {
    const messages = half.map((text) => ({ key: text, value: text, headers: { number: text } }));
    await producer.send({ topic, messages, compression: CompressionTypes.GZIP });
    await consume(half.length);
  }
  await producer.disconnect();
}

main();
