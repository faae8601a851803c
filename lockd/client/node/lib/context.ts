/**
 * Binds locks to the async context, from which wrapped pools read them.
 *
 * A context has locks, the mark of `withoutLocks`, or nothing. A strict pool refuses work with
 * nothing, and work that has outlived its block. But a context leaks into timers and queues that
 * have nothing to do with the job. So if a block stood directly inside `withoutLocks` and has ended
 * normally, the work that has inherited it is ordinary work again.
 */

import { AsyncLocalStorage } from 'node:async_hooks';
import type { Grant } from './grant.js';

/** @internal */
export interface Context {
  readonly bindings: readonly Binding[];
  /** Identifies the innermost call of `withoutLocks`; missing if there is none. */
  readonly mark?: symbol | undefined;
}

/** @internal */
export interface Binding {
  readonly grant: Grant;
  /** The state of the block that has bound the lock. A loan by `lend` never ends. */
  state: 'lent' | 'running' | 'completed' | 'failed';
  /** Whether the block began inside no other lock's block. */
  readonly isOutermost: boolean;
}

/** The most released locks in a context. A job that reschedules itself adds one in each run. */
const RELEASED_MAX = 64;

const EMPTY: Context = { bindings: [] };

/** The store is a function, because a logged promise or socket would otherwise show the tickets. */
const context = new AsyncLocalStorage<(() => Context) | undefined>();

/**
 * Runs `work`, and everything that it starts, without the caller's locks. A wrapped pool runs its
 * statements unfenced, where it would otherwise throw `NoLock`. A lock inside `work` fences as usual.
 *
 * Call it at a service's entry points, to record a failure after a loss, and to start background
 * work that outlives a lock.
 */
export function withoutLocks<T>(work: () => T | PromiseLike<T>): Promise<T> {
  const marked: Context = { bindings: [], mark: Symbol() };
  return context.run(
    () => marked,
    async () => await work(),
  );
}

/**
 * Runs `work` as a block under one more lock. If an outer block or a `lend` has already bound the
 * same lock, that outer binding decides whether work that outlives the lock is refused.
 *
 * @internal
 */
export function inBlock<T>(grant: Grant, work: () => T | PromiseLike<T>): Promise<T> {
  if (grant.isLeader) {
    return onLoan(grant, work);
  }
  const isOutermost = remainingBeside(grant).every(mayLapse);
  const block: Binding = { grant, state: 'running', isOutermost };
  const outer = currentContext().bindings.find(
    (it) => it.grant === grant && (it.state === 'running' || it.state === 'lent'),
  );
  return bind(outer ?? block, async () => {
    try {
      // Await in this context, because the query builders of ORMs run only then.
      const result = await work();
      block.state = 'completed';
      return result;
    } catch (error) {
      block.state = 'failed';
      throw error;
    }
  });
}

/**
 * Runs `work` under one more lock, whose release refuses the remaining work.
 *
 * @internal
 */
export function onLoan<T>(grant: Grant, work: () => T | PromiseLike<T>): Promise<T> {
  return bind({ grant, state: 'lent', isOutermost: false }, async () => await work());
}

/**
 * Returns the caller's context. The object is the same for all work of one block.
 *
 * @internal
 */
export function currentContext(): Context {
  return context.getStore()?.() ?? EMPTY;
}

/**
 * Returns the locks that fence or refuse work which starts now. A shared lock fences nothing.
 *
 * @internal
 */
export function locksInForce({ bindings } = currentContext()): Binding[] {
  return bindings.filter((it) =>
    it.grant.isReleased ? !hasEndedNormally(it) : !it.grant.isShared,
  );
}

/**
 * Returns why a pool refuses work with `NoLock`, if it does: the context has nothing, or it has
 * outlived a lock's block. `joined` has the locks that fence the work's transaction.
 *
 * @internal
 */
export function lackOfLock(
  isStrict: boolean,
  { bindings, mark } = currentContext(),
  joined?: ReadonlySet<Grant>,
): 'nothing' | Grant | undefined {
  const isMarked = mark !== undefined || !isStrict;
  if (bindings.length === 0) {
    return isMarked || joined?.size ? undefined : 'nothing';
  }
  const refuses = (it: Binding) =>
    hasEndedNormally(it) && !(isMarked && it.isOutermost) && !joined?.has(it.grant);
  return bindings.find(refuses)?.grant;
}

/**
 * Returns whether a pool may pass the caller's work straight to the driver.
 *
 * @internal
 */
export function isOrdinaryWork(isStrict: boolean): boolean {
  return locksInForce().length === 0 && lackOfLock(isStrict) === undefined;
}

/**
 * Calls a driver in an empty context, so that its sockets and queues inherit nothing. Callbacks get
 * the caller's context, although a full pool calls them in the context of another caller.
 *
 * @internal
 */
export function callDriver<T>(method: (...values: unknown[]) => T, values: unknown[]): T {
  const bound = values.map(withCallersLocks);
  return context.run(undefined, () => method(...bound));
}

/**
 * Binds a function to the caller's context, and returns any other value unchanged.
 *
 * @internal
 */
export function withCallersLocks(callback: unknown): unknown {
  const store = context.getStore();
  return typeof callback !== 'function'
    ? callback
    : function (this: unknown, ...results: unknown[]) {
        return context.run(store, () => callback.apply(this, results));
      };
}

function bind<T>(added: Binding, work: () => Promise<T>): Promise<T> {
  const others = remainingBeside(added.grant);
  const released = others.filter((it) => it.grant.isReleased);
  // Keep the locks that refuse work on every pool first.
  const ranked = [...released.filter((it) => !mayLapse(it)), ...released.filter(mayLapse)];
  const kept = ranked.slice(0, RELEASED_MAX);
  const bindings = [...others.filter((it) => !it.grant.isReleased || kept.includes(it)), added];
  const inner: Context = { bindings, mark: currentContext().mark };
  return context.run(() => inner, work);
}

/** Returns the caller's locks that stay in the context when `grant` is bound. */
function remainingBeside(grant: Grant): Binding[] {
  return currentContext().bindings.filter((it) => it.grant !== grant && !replaces(grant, it));
}

/**
 * Whether `newer` has taken all locks of an ended grant again. A lost lock whose block still runs
 * is not replaced, or a helper that takes the same lock would write for the stale job.
 */
function replaces(newer: Grant, { grant, state }: Binding): boolean {
  const hasEnded = grant.isReleased || (grant.isLost && state !== 'running' && state !== 'lent');
  const isCovered = [...grant.tokens.keys()].every((name) => newer.tokens.has(name));
  return hasEnded && isCovered && !newer.isReleased;
}

/** Whether work that has inherited the block is ordinary work inside `withoutLocks`. */
function mayLapse(binding: Binding): boolean {
  return binding.isOutermost && hasEndedNormally(binding);
}

/** Whether the block has ended normally, and its lock was released without a loss. */
function hasEndedNormally({ grant, state }: Binding): boolean {
  return state === 'completed' && grant.isReleased && !grant.hasFailed && !grant.isLost;
}
