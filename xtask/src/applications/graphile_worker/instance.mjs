import { run } from 'graphile-worker';
import pg from 'pg';
import { load, note } from './journal.mjs';

const me = process.env.INSTANCE;
const failed = (error) => note(me, 'failed', error);

// Connections are renewed, so the instance finds back to its node.
const pgPool = new pg.Pool({ max: 5, maxLifetimeSeconds: 20 });
pgPool.on('error', failed);
pgPool.on('connect', (client) => client.on('error', failed));

const runner = await run({
  pgPool,
  concurrency: 2,
  crontab: '',
  // Without it the process ends if it loses the connection while it marks a job as done.
  preset: { worker: { completeJobBatchDelay: 0 } },
  taskList: { work: async ({ key }) => note(me, 'done', key) },
});
for (const event of ['worker:getJob:error', 'worker:fatalError', 'pool:fatalError', 'job:error']) {
  runner.events.on(event, ({ error }) => failed(error));
}
// A runner that has given up must not look alive.
runner.promise.finally(() => process.exit(1));
note(me, 'ready');

await load(me, 400, async (key, count) => {
  // Jobs of a named queue run one after the other: all instances want that queue's row.
  await runner.addJob('work', { key }, count % 5 ? {} : { queueName: 'serial' });
  note(me, 'asked', key);
});
