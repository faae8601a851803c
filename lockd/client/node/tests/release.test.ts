/** A release that does not wait for the cell's confirmation. */

import assert from 'node:assert/strict';
import { once } from 'node:events';
import { test } from 'node:test';
import { InvalidArgument, LockLost } from 'lockd';
import { breakLock, client, nodes } from './cell.js';

const [own, other] = [await client(), await client()];
const unawaited = { wait: 0, waitForRelease: false };

test('an unawaited release returns while the cell is paused', async () => {
  const lock = await own.lock('call');
  try {
    await own.withLock('block', unawaited, () => nodes.kill('SIGSTOP'));
    await lock.release({ wait: false });
  } finally {
    nodes.kill('SIGCONT');
  }
  await (await other.allOf(['call', 'block'])).release();
});

test('an unawaited release precedes the next acquisition and the close', async () => {
  const closing = await client();
  for (let round = 0; round < 50; round++) {
    await using _ = await closing.lock('again', unawaited);
  }
  await closing.close();
  assert.deepEqual((await other.who('again')).holders, []);
});

test('an unawaited release reports a known loss', async () => {
  const job = own.withLock('lost', unawaited, (lock) =>
    Promise.all([once(lock.lost, 'abort'), breakLock(lock.name, '--now')]),
  );
  await assert.rejects(job, LockLost);
});

test('waitForRelease takes only a boolean', async () => {
  await assert.rejects(own.lock('typed', { waitForRelease: 0 as never }), InvalidArgument);
});
