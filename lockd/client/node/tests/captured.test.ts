/** The copies of a waiting statement's parameters, which the caller must not be able to change. */

import assert from 'node:assert/strict';
import { test } from 'node:test';

const { captured } = await import(
  new URL('wrapped/captured.js', import.meta.resolve('lockd')).href
);

test('a change at any depth of a document does not reach the copy', () => {
  class Item {
    tags = ['a'];
  }
  const bare = Object.assign(Object.create(null), { inner: { n: 1 } });
  const [item, date, bytes] = [new Item(), new Date(0), Buffer.from('a')];
  const values = [{ items: [{ item, bare, date, bytes }] }];
  const [before, copy] = [JSON.stringify(values), captured(values)];
  item.tags.push('b');
  bare.inner.n = 2;
  date.setTime(1);
  bytes.fill('b');
  assert.equal(JSON.stringify(copy), before);
  assert(copy[0].items[0].item instanceof Item);
});

for (const name of ['toJSON', 'toPostgres', 'toSqlString', 'toString']) {
  test(`a nested plain object keeps the result that its ${name} had at the call`, () => {
    let state = 'early';
    const [{ inner }] = captured([{ inner: { [name]: () => state } }]);
    state = 'late';
    assert.equal(inner[name](), 'early');
  });
}

test('a getter is read at the call', () => {
  let state = 'early';
  const [copy] = captured([Object.defineProperty({}, 'n', { get: () => state, enumerable: true })]);
  state = 'late';
  assert.equal(copy.n, 'early');
});

test('named parameters keep a property that is not enumerable', () => {
  assert.equal(captured(Object.defineProperty({}, 'id', { value: 7 })).id, 7);
});

test('a key named __proto__ stays data', () => {
  const text = '[{"__proto__":{"n":1}}]';
  assert.equal(JSON.stringify(captured(JSON.parse(text))), text);
});

test('a cycle is left for the driver to refuse', () => {
  const parent: { children: object[] } = { children: [] };
  parent.children.push({ parent });
  const [copy] = captured([parent]);
  assert.equal(copy.children[0].parent, copy);
});

test("only a copy is spared a second copy, and never the caller's object", () => {
  const values = [{ n: 1 }];
  const first = captured(values);
  values.push({ n: 2 });
  assert.equal(captured(first), first);
  assert.deepEqual([first.length, captured(values).length], [1, 2]);
});
