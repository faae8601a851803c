/** A program that ends gives everything back, which others would else get only after the TTL. */

import type { Session } from './binding.js';
import { Lock } from './lock.js';

/** A program that ends waits at most this long for the cell to confirm it. */
const EXIT_MS_MAX = 1000;

const sessions = new Set<Session>();

process.on('exit', () => {
  const deadline = performance.now() + EXIT_MS_MAX;
  for (const session of sessions) {
    session.closeWithin(Math.max(0, deadline - performance.now()));
  }
});

export function closeAtExit(session: Session): void {
  sessions.add(session);
}

export function isOpen(session: Session): boolean {
  return sessions.has(session);
}

export async function close(session: Session): Promise<void> {
  await session.close();
  sessions.delete(session);
  Lock.noticeLosses(session);
}
