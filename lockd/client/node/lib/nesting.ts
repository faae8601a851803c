/**
 * Guesses which `fenced` blocks wait for the running code. This is the only file that reads stack
 * traces. It serves the deprecated nesting without the outer block's object, which 0.2.0 released.
 *
 * The async context cannot tell: a queue or an event emitter runs the jobs of other requests in
 * the context of the request that woke it. V8's async stack trace can, because it follows each
 * promise to the function that awaits it. So each block runs below a function with a unique name.
 */

import { AsyncLocalStorage } from 'node:async_hooks';
import { setImmediate as nextTurn, setTimeout as sleep } from 'node:timers/promises';
import type { Nesting, Settings } from './binding.js';
import { InvalidArgument } from './errors.js';

const NESTINGS: Nesting[] = ['awaited', 'explicit', 'context'];

/** The number of stack frames that are searched for a block. */
const FRAMES_MAX = 500;

/** A block that has stored an inner call's promise has this many pauses to begin awaiting it. */
const PAUSES_MAX = 25;
const PAUSE_MS = 10;

/** The limit for a block that meanwhile waits for a statement or for another inner block. */
const BUSY_PAUSES_MAX = 200;

/** The blocks in whose async context the running code is, innermost first. */
const context = new AsyncLocalStorage<Frame[]>();

/** The stack traces that have had a warning. Beyond the limit, warnings repeat. */
const warned = new Set<string>();
const WARNED_MAX = 1000;

let lastFrame = 0;

/** The place of one block's work on the async stack. */
export class Frame {
  readonly name = `fenced block ${++lastFrame}`;
  /** The name of the block's lock. */
  readonly lock: string;
  /** Whether the block is one of `await using`, whose work runs outside of this frame. */
  readonly isSuspended: boolean;
  isRunning = false;

  constructor(lock: string, isSuspended: boolean) {
    this.lock = lock;
    this.isSuspended = isSuspended;
  }

  async run<T>(work: () => T | Promise<T>): Promise<T> {
    const frames = [this, ...framesInContext()];
    this.isRunning = true;
    try {
      return await context.run(frames, () => this.enclose(work));
    } finally {
      this.isRunning = false;
    }
  }

  /** Awaits `work` in a function that has this frame's name. */
  enclose<T>(work: () => T | PromiseLike<T>): Promise<T> {
    const named = { [this.name]: async () => await work() }[this.name] as () => Promise<T>;
    return named();
  }
}

export function nestingOf({ nesting = 'awaited' }: Settings): Nesting {
  if (!NESTINGS.includes(nesting)) {
    throw new InvalidArgument(`\`nesting\` must be one of: ${NESTINGS.join(', ')}`);
  }
  return nesting;
}

/** Returns the running blocks in whose async context the caller is, innermost first. */
export function framesInContext(): Frame[] {
  return context.getStore()?.filter((frame) => frame.isRunning) ?? [];
}

/** Returns the first of these blocks that awaits the caller, now or shortly. */
export async function awaiting(
  frames: Frame[],
  isBusy: (frame: Frame) => boolean,
): Promise<Frame | undefined> {
  // The callers attach to their promises only after this function has returned its own.
  await nextTurn();
  for (let pauses = 0, idle = 0; ; pauses++) {
    const found = awaitingNow(frames);
    idle = frames.some(isBusy) ? 0 : idle + 1;
    const isOver = idle > PAUSES_MAX || pauses === BUSY_PAUSES_MAX;
    if (found !== undefined || isOver || !frames.some((it) => it.isRunning)) {
      return found;
    }
    await sleep(PAUSE_MS);
  }
}

/** Returns the first of these blocks that awaits the caller, which must have been suspended once. */
export function awaitingNow(frames: Frame[]): Frame | undefined {
  const { prepareStackTrace, stackTraceLimit } = Error;
  const set = (prepare: unknown, limit: number) => {
    Reflect.set(Error, 'prepareStackTrace', prepare);
    Reflect.set(Error, 'stackTraceLimit', limit);
  };
  set((_: Error, sites: NodeJS.CallSite[]) => sites.map((it) => it.getFunctionName()), FRAMES_MAX);
  try {
    const names: unknown = new Error().stack;
    return frames.find((frame) => Array.isArray(names) && names.includes(frame.name));
  } finally {
    set(prepareStackTrace, stackTraceLimit);
  }
}

/** Returns a function that warns of a split transaction, once for each calling place. */
export function warnerOfCaller(lock: string): (outer: Frame) => void {
  const place = new Error('the inner block began here');
  return (outer) => {
    const detail = String(place.stack).replace(/ block \d+| \(index \d+\)/g, '');
    const text =
      `lock ${lock}: its \`fenced\` block has a transaction of its own, because the block of ` +
      `lock ${outer.lock} does not await it directly, or is compiled for ES2016 or earlier. To ` +
      "join, call `inner.fenced(db, ..)` with the outer block's object. `connect` takes " +
      "`nesting: 'context'` to join always, as in 0.2.0, and `nesting: 'explicit'` to join never";
    if (!warned.has(detail)) {
      process.emitWarning(text, { code: 'LOCKD_OWN_TRANSACTION', detail });
    }
    if (warned.size < WARNED_MAX) {
      warned.add(detail);
    }
  };
}
