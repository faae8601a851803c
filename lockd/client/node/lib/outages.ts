/** Warns once in each outage that a client which connects in the background has no session. */

import { setTimeout as sleep } from 'node:timers/promises';
import type { Session } from './binding.js';
import { isOpen } from './exit.js';

const CONNECT_TIMEOUT_MS = 5000;

/** The bounds of the pause between two checks, which is otherwise the connect timeout. */
const PAUSE_MS_MIN = 1000;
const PAUSE_MS_MAX = 60_000;

/** Watches a session until it is closed. No call reports the failures of such a client. */
export async function warnOfOutages(
  session: Session,
  connectTimeout = CONNECT_TIMEOUT_MS,
): Promise<void> {
  const pause = Math.min(Math.max(connectTimeout, PAUSE_MS_MIN), PAUSE_MS_MAX);
  // The start counts as one check. A single check may fall between two sessions of a healthy cell.
  let failedChecks = 1;
  while (true) {
    await sleep(pause, undefined, { ref: false });
    if (!isOpen(session)) {
      return;
    }
    const { hasSession, trouble } = session.state();
    failedChecks = hasSession ? 0 : failedChecks + 1;
    if (failedChecks === 2) {
      const cause = trouble ?? 'no leader has answered';
      const text = `cannot reach the lockd cell; the client keeps trying: ${cause}`;
      process.emitWarning(text, { code: 'LOCKD_UNREACHABLE' });
    }
  }
}
