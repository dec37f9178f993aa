// Three users, each on an instance of his own, write in the same rooms. All must get every message.
import { setTimeout as sleep } from 'node:timers/promises';
import { createHash } from 'node:crypto';
import { load, note } from './journal.mjs';
import { instances, request } from './web.mjs';

const tokens = {};
const call = (instance, user, method, path, body) =>
  request(instance, tokens[user], method, `/_matrix/client/v3${path}`, body);

for (const user of instances) {
  const account = { username: `user${user}`, password: 'secret', auth: { type: 'm.login.dummy' } };
  tokens[user] = (await call(1, user, 'POST', '/register', account)).access_token;
}

// A hash of its name says who stores a room's events. Each of the three shall have one room.
const rooms = [];
while (rooms.filter(Boolean).length < instances.length) {
  const { room_id: room } = await call(1, 1, 'POST', '/createRoom', { preset: 'public_chat' });
  const hash = createHash('sha256').update(room).digest().reverse().toString('hex');
  rooms[BigInt(`0x${hash}`) % 3n] ??= room;
}
for (const room of rooms) {
  for (const user of [2, 3]) await call(user, user, 'POST', `/join/${room}`, {});
}

async function listen(user) {
  // High enough that no answer leaves messages out.
  const filter = encodeURIComponent(JSON.stringify({ room: { timeline: { limit: 100 } } }));
  const sync = (more) => call(user, user, 'GET', `/sync?filter=${filter}${more}`);
  let since = (await sync('')).next_batch;
  note(user, 'ready');
  return async () => {
    for (;;) {
      try {
        const answer = await sync(`&timeout=5000&since=${since}`);
        since = answer.next_batch;
        for (const room of Object.values(answer.rooms?.join ?? {})) {
          const messages = room.timeline.events.filter(({ type }) => type === 'm.room.message');
          for (const { content } of messages) note(user, 'done', `${content.body} to ${user}`);
        }
      } catch (error) {
        note(user, 'failed', error);
        await sleep(500);
      }
    }
  };
}

for (const go of await Promise.all(instances.map(listen))) go();
for (const user of instances) {
  load(user, 2000, async (key) => {
    const room = rooms[Math.floor(Math.random() * rooms.length)];
    const message = { msgtype: 'm.text', body: key };
    await call(user, user, 'PUT', `/rooms/${room}/send/m.room.message/${key}`, message);
    for (const reader of instances) note(user, 'asked', `${key} to ${reader}`);
  });
}
