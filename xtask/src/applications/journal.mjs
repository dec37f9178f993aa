// What every script writes down; journal.rs reads it.
import { appendFileSync, existsSync } from 'node:fs';
import { setTimeout as sleep } from 'node:timers/promises';

export function note(instance, kind, text = '') {
  const line = String(text).replace(/\s+/g, ' ').slice(0, 300);
  appendFileSync('journal', `${Date.now()} ${instance} ${kind} ${line}\n`);
}

// Repeats `step` until the load is to end. Each gets a key of its own, also after a restart.
export async function load(instance, pause, step) {
  for (let count = 0; !existsSync('end'); count++) {
    try {
      await step(`${instance}-${process.pid}-${count}`, count);
    } catch (error) {
      note(instance, 'failed', error);
    }
    // Uneven, so that instances meet in ever new ways.
    await sleep(2 * pause * Math.random());
  }
}
