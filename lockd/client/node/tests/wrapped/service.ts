/** Runs tests as a service runs its requests: inside `withoutLocks`. */

import { test as plainTest, type TestContext } from 'node:test';
import { withoutLocks } from 'lockd';

export function test(name: string, work: (test: TestContext) => unknown): Promise<void> {
  return plainTest(name, async (context) => void (await withoutLocks(() => work(context))));
}
