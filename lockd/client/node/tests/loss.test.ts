/** What a program learns when its lock is lost. */

import assert from 'node:assert/strict';
import { once } from 'node:events';
import { test } from 'node:test';
import { setTimeout as sleep } from 'node:timers/promises';
import { LockLost } from 'lockd';
import { breakLock, client } from './cell.js';

const own = await client();

const broken = {
  name: 'LockLost',
  reason: 'broken',
  message: /broken by an operator: maintenance/,
};

test('work that has the signal of a lock stops when the lock is lost', async () => {
  const work = own.withLock('broken', {}, async (lock) => {
    await Promise.all([
      breakLock('broken'),
      sleep(60_000, undefined, { signal: lock.lost }).catch((error) => {
        throw error.cause;
      }),
    ]);
  });
  await assert.rejects(work, broken);
});

test('a block ends with the error that stopped its work', async () => {
  const work = async () => {
    await using lock = await own.lock('checked');
    const lost = once(lock.lost, 'abort');
    await breakLock('checked');
    await lost;
    lock.check();
  };
  await assert.rejects(work(), broken);
});

test('the end of a block says that another client may have had the lock', async () => {
  const work = async () => {
    await using _ = await own.lock('moved');
    await breakLock('moved', '--now');
  };
  await assert.rejects(work(), LockLost);
});

test('the end of a block throws a loss that the signal has already reported', async () => {
  const work = async () => {
    await using lock = await own.lock('signalled');
    await Promise.all([once(lock.lost, 'abort'), breakLock('signalled', '--now')]);
  };
  await assert.rejects(work(), { name: 'LockLost', outcome: 'unknown' });
});

test('a block that throws its loss ends with both errors', async () => {
  const work = async () => {
    await using lock = await own.lock('thrown');
    await Promise.all([once(lock.lost, 'abort'), breakLock('thrown', '--now')]);
    lock.check();
  };
  const { name, error, suppressed } = await work().catch((it) => it);
  assert.equal(name, 'SuppressedError');
  assert(error instanceof LockLost && suppressed instanceof LockLost);
});

test('any number of things can stop with a lock', async () => {
  const warnings: string[] = [];
  process.on('warning', ({ name }) => warnings.push(name));
  await using lock = await own.lock('watched');
  const stopping = Array.from({ length: 20 }, () => sleep(1, undefined, { signal: lock.lost }));
  await Promise.all(stopping);
  assert(!warnings.includes('MaxListenersExceededWarning'));
});

test('a release is no loss', async () => {
  const lock = await own.lock('given back');
  const { lost } = lock;
  await lock.release();
  await (await own.lock('given back')).release();
  assert(!lost.aborted);
  assert.throws(() => lock.check(), { reason: 'released' });
});
