/** `lock.login` returns the strings of the vectors that all clients share. */

import assert from 'node:assert/strict';
import { test } from 'node:test';
import { type Client, InvalidArgument, type Lock } from 'lockd';
import { startCell } from 'lockd/testing';
import { readLines } from './contract/tables.js';

const MESSAGES: Record<string, RegExp> = {
  shared: /shared lock/,
  unreadable: /cannot find the user/,
  'no-user': /names no user/,
  'too-long': /more than 96 bytes/,
};

/** Takes a lock of the vectors, which is exclusive, shared, or the permit with this number. */
async function acquire(client: Client, name: string, mode: string | undefined): Promise<Lock> {
  if (mode === undefined || mode === 'shared') {
    return await client.lock(name, { shared: mode === 'shared' });
  }
  const permit = await client.semaphore(name, 9);
  return permit.slot === Number(mode) ? permit : await acquire(client, name, mode);
}

for (const group of `\n${readLines('logins.txt').join('\n')}`.split('\nlocks ').slice(1)) {
  const [described = '', ...lines] = group.split('\n');
  test(`the vectors for ${described} have their logins`, async () => {
    await using cell = await startCell();
    const client = await cell.connect();
    const locks = new Map<string, Lock>();
    for (const [token = '', name = '', mode] of described.split(' ').map((it) => it.split(':'))) {
      locks.set(token, await acquire(client, name, mode));
    }
    const login = (value: string) =>
      [...locks.values()].reduceRight((it, lock) => lock.login(it), value);
    const withOwnToken = (prefix: string, token: string) =>
      locks.has(token) ? `lk~${locks.get(token)?.token}~` : prefix;
    assert(lines.length > 0);
    for (let at = 0; at < lines.length; at += 2) {
      const value = lines[at]?.slice('value '.length) ?? '';
      const [, word, expected = ''] = /^(\S+) (.*)$/.exec(lines[at + 1] ?? '') ?? [];
      if (word === 'login') {
        assert.equal(login(value), expected.replace(/lk~(\d+)~/g, withOwnToken));
      } else {
        const message = MESSAGES[expected] ?? assert.fail(expected);
        assert.throws(() => login(value), { name: 'InvalidArgument', message }, value);
        assert.throws(
          () => login(value),
          (error) => !String(error).includes('s3c'),
        );
      }
    }
  });
}

test('a login has all locks of an acquisition, and takes only a string or a URL', async () => {
  await using cell = await startCell();
  const lock = await (await cell.connect()).allOf(['a', 'b']);
  const user = `lk~${lock.tokens.get('a')}~a~lk~${lock.tokens.get('b')}~b~app`;
  assert.equal(lock.login(new URL('postgres://app@db/shop')), `postgres://${user}@db/shop`);
  assert.throws(() => lock.login(undefined as never), InvalidArgument);
});

test('the ticket and the login can be read while a request of the lock is in flight', async () => {
  await using cell = await startCell();
  const lock = await (await cell.connect()).lock('job');
  const before = [lock.ticket, lock.login('app')];
  const setting = lock.setMetadata('busy');
  assert.deepEqual([lock.ticket, lock.login('app')], before);
  await setting;
});
