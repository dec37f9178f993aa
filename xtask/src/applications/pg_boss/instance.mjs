import { PgBoss } from 'pg-boss';
import { load, note } from './journal.mjs';

const me = process.env.INSTANCE;
const boss = new PgBoss({
  application_name: process.env.PGAPPNAME,
  max: 4,
  // Connections are renewed, so the instance finds back to its node.
  maxLifetimeSeconds: 20,
  // Jobs that were taken at the kill are handed out again soon.
  maintenanceIntervalSeconds: 10,
});
boss.on('error', (error) => note(me, 'failed', error.message));

await boss.start();
await boss.createQueue('work');
await boss.work('work', { batchSize: 5, pollingIntervalSeconds: 0.5 }, async (jobs) => {
  for (const job of jobs) note(me, 'done', job.data.key);
});
note(me, 'ready');

await load(me, 250, async (key) => {
  if (!(await boss.send('work', { key }, { expireInSeconds: 30 }))) throw new Error('not taken');
  note(me, 'asked', key);
});
