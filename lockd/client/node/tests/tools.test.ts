/** The package under Jest and in a bundle. */

import assert from 'node:assert/strict';
import { execFile } from 'node:child_process';
import { cpSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';
import { test } from 'node:test';
import { promisify } from 'node:util';
import { build } from 'esbuild';
import { makeDirectory } from './programs.js';

const run = promisify(execFile);
const root = join(import.meta.dirname, '..');

/** A project that has the package installed. */
const project = makeDirectory();
for (const name of ['package.json', 'dist']) {
  cpSync(join(root, name), join(project, 'node_modules/lockd', name), { recursive: true });
}
writeFileSync(join(project, 'package.json'), '{}');

test('the package works under Jest without settings', async () => {
  const source = `
    const { NotAvailable } = require('lockd');
    const { startCell } = require('lockd/testing');
    test('locks', async () => {
      const cell = await startCell();
      const client = await cell.connect();
      await client.lock('a');
      await expect(client.lock('a', { wait: 0 })).rejects.toThrow(NotAvailable);
      await cell.close();
    }, 60000);
  `;
  // Jest loads the modules again for each file, but the addon only once.
  writeFileSync(join(project, 'a.test.js'), source);
  writeFileSync(join(project, 'b.test.js'), source);
  const jest = join(root, 'node_modules/jest/bin/jest.js');
  const flags = ['--no-watchman', '--runInBand', `--cacheDirectory=${project}/cache`];
  const { stderr } = await run(process.execPath, [jest, ...flags], { cwd: project });
  assert.match(stderr, /Tests: +2 passed/);
});

for (const [format, extension] of [
  ['esm', 'mjs'],
  ['cjs', 'cjs'],
] as const) {
  test(`a bundle in the format ${format} names the fix, which works`, async () => {
    const outfile = join(project, `out/program.${extension}`);
    const contents = "import { connect } from 'lockd'; console.log(typeof connect);";
    const bundleAndRun = async (external: string[]) => {
      const input = { stdin: { contents, resolveDir: project }, bundle: true, external };
      await build({ ...input, platform: 'node', format, outfile, logLevel: 'error' });
      return await run(process.execPath, [outfile]);
    };
    await assert.rejects(bundleAndRun([]), /\nError: lockd .* cannot be bundled.*--external:lockd/);
    assert.equal((await bundleAndRun(['lockd'])).stdout, 'function\n');
  });
}
