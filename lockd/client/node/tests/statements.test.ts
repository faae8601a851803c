/** The SQL classifier, against the table that all clients share. */

import assert from 'node:assert/strict';
import { test } from 'node:test';
import { readLines } from './contract/tables.js';

const { Script } = await import(new URL('script.js', import.meta.resolve('lockd')).href);

const rows = readLines('statements.txt').map((line) => {
  const [, servers, effects = '', text = ''] = /^(\S+) +(\S+) +\S+ +(.*)$/.exec(line) ?? [];
  const sql = text.replaceAll('<LF>', '\n').replaceAll('<CR>', '\r');
  return { servers, effects: effects.split(','), sql };
});

function rowsFor(isMysql: boolean): typeof rows {
  return rows.filter((it) => it.servers === 'all' || (it.servers !== 'postgres') === isMysql);
}

for (const isMysql of [false, true]) {
  test(`the classifier agrees with the table for ${isMysql ? 'MySQL' : 'PostgreSQL'}`, () => {
    const own = rowsFor(isMysql);
    assert(own.length > 0);
    for (const { effects, sql } of own) {
      const script = new Script(sql, isMysql);
      if (isMysql && effects.length === 1 && script.effects.length > 1) {
        // The text is a compound statement, whose parts the classifier cannot join.
        assert.deepEqual([script.effects[0], script.steps], [effects[0], ['committing']], sql);
        continue;
      }
      assert.deepEqual(script.effects, effects, sql);
      assert(!script.hasCertainEnd || script.has('commit', 'rollback', 'committing'), sql);
    }
  });
}

test('only a whole COMMIT, ROLLBACK or ABORT is a certain end', () => {
  const isCertain = (sql: string) => new Script(sql, false).hasCertainEnd;
  const ends = ['COMMIT', 'select 1; /* a */ rollback work;', 'ABORT', 'commit and chain'];
  const others = ['END', 'commit = ?', 'ROLLBACK TO a', "SELECT ';commit;'"];
  assert.deepEqual([...ends, ...others].filter(isCertain), ends);
});

const LONG = `INSERT INTO t VALUES ${"(1, 'a; COMMIT'), ".repeat(1500)}`;

for (const isMysql of [false, true]) {
  test(`a long text of ${isMysql ? 'MySQL' : 'PostgreSQL'} has the effects of its parts`, () => {
    const effectsOf = (sql: string) => new Script(sql, isMysql).effects;
    for (const { sql } of rowsFor(isMysql)) {
      const effects = effectsOf(sql);
      assert.deepEqual(effectsOf(`${LONG}(2, '');${sql}`), ['work', ...effects], sql);
      assert.deepEqual(effectsOf(`/*${' a'.repeat(500)}*/${sql}\n;`), effects, sql);
    }
    const quoted = isMysql
      ? ["'\\'; END'", `"'; END"`, "`'; END`", "# '; END\n", "-- '; END\n"]
      : ["E'a''\\'; END'", "'\\'", `"'; END"`, "$a$'; END$a$", "/* /* */ '; END */", 'é$a$'];
    for (const part of quoted) {
      assert.deepEqual(effectsOf(`${LONG}${part}, 'b'; COMMIT;`), ['work', 'commit'], part);
    }
    assert.deepEqual(effectsOf(`DELETE FROM t WHERE a IN (${'1, '.repeat(500)}1);\n`), ['work']);
  });
}

test('the END of a function with a long signature is no commit', () => {
  const sql = `CREATE FUNCTION f(${'a int, '.repeat(50)}b text = 'b') BEGIN ATOMIC SELECT 'a'; END`;
  assert.deepEqual(new Script(sql, false).effects, ['ddl']);
});
