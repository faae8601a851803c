// A mail queue. Requests fill it without a lock, and one job at a time drains it.

import { setTimeout as sleep } from 'node:timers/promises';
import { connect, fence, LockLost, withoutLocks } from 'lockd';
import pg from 'pg';

const pool = fence(new pg.Pool());
pool.on('error', (error) => console.error(`an idle connection failed: ${error.message}`));

// The pool refuses a statement that is neither in a lock's block nor in `withoutLocks`.
const unlocked = (text, values) => withoutLocks(() => pool.query(text, values));

const commands = {
  init: () => unlocked('CREATE TABLE mails (id serial, address text, sent_by int)'),
  enqueue: (address) => unlocked('INSERT INTO mails (address) VALUES ($1)', [address]),
  async drain() {
    const locks = await connect();
    let isSent = false;
    try {
      await locks.withLock('send-mail', {}, async () => {
        await sendQueuedMail();
        isSent = true;
      });
    } catch (error) {
      if (!(isSent && error instanceof LockLost)) {
        throw error;
      }
      // The fenced commits stand, so the job has succeeded.
      console.warn(`sent, but the release failed: ${error.message}`);
    }
  },
};

// This function knows nothing of lockd, and commits once for each mail.
async function sendQueuedMail() {
  const { rows } = await pool.query('SELECT * FROM mails WHERE sent_by IS NULL ORDER BY id');
  for (const { id, address } of rows) {
    console.log(`sending to ${address}`);
    await deliver();
    await pool.query('UPDATE mails SET sent_by = $1 WHERE id = $2', [process.pid, id]);
  }
}

async function deliver() {
  if (process.env.PAUSE) {
    process.kill(process.pid, 'SIGSTOP');
  }
  await sleep(50);
}

const [name, address] = process.argv.slice(2);
try {
  if (!Object.hasOwn(commands, name)) {
    throw new Error('usage: node mail.mjs init | enqueue ADDRESS | drain');
  }
  await commands[name](address);
} catch (error) {
  console.error(error instanceof LockLost ? 'another job has taken over' : error.message);
  process.exitCode = 1;
} finally {
  await pool.end();
}
