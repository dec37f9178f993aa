// A client of each instance adds articles and reads them through the next one. All change one row.
import { setTimeout as sleep } from 'node:timers/promises';
import { load, note } from './journal.mjs';
import { instances, request } from './web.mjs';

const call = (instance, method, path, body) =>
  request(instance, 'admin', method, `/items/article${path}`, body);

// An article that is not there yet gives 403, which counts as a failure.
async function read(instance, id) {
  for (;;) {
    try {
      return note(instance, 'done', (await call(instance, 'GET', `/${id}`)).data.title);
    } catch (error) {
      note(instance, 'failed', error);
      await sleep(1000);
    }
  }
}

for (const instance of instances) {
  await call(instance, 'GET', '/0');
  note(instance, 'ready');
}
for (const instance of instances) {
  load(instance, 1500, async (title) => {
    const { data } = await call(instance, 'POST', '', { title });
    note(instance, 'asked', title);
    await read((instance % instances.length) + 1, data.id);
  });
}
// At the same moment, so that they meet.
load(0, 1000, (title) => Promise.all(instances.map((instance) => call(instance, 'PATCH', '/0', { title }))));
// A load that ends would count as a death.
setInterval(() => {}, 60_000);
