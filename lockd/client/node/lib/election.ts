/** Leader election: a lock whose holder leads, with metadata that says where it is. */

import { type AcquireOptions, acquire, checkAcquire } from './acquiring.js';
import type { Leader } from './binding.js';
import { cancelling } from './cancelling.js';
import { checked } from './errors.js';
import type { Origin } from './grant.js';
import type { Lock } from './lock.js';
import { checkOptions } from './options.js';
import { allOf } from './wants.js';

export class Election {
  readonly #origin: Origin;
  readonly #name: string;

  /** @internal */
  constructor(origin: Origin, name: string) {
    this.#origin = origin;
    this.#name = name;
  }

  /**
   * Leads as long as the lock is held. Its `metadata` are the leader's value. A paused leader does
   * not know that it was replaced, so fence its writes by `Lock.login` or `Lock.lend`.
   */
  async campaign(options: AcquireOptions = {}): Promise<Lock> {
    checkAcquire('campaign', options);
    const acquisition = this.#origin.session.lock(this.#name, false);
    return (await acquire(this.#origin, acquisition, allOf([this.#name]), options)).asLeader();
  }

  async leader(): Promise<Leader | null> {
    return checked(await this.#origin.session.leader(this.#name));
  }

  /**
   * Yields the present leader, and then changes of the leader or of its value, until `signal`
   * aborts. Quick changes may be skipped. In an outage nothing is yielded, so the last leader may
   * be out of date.
   */
  async *observe(options: { signal?: AbortSignal } = {}): AsyncGenerator<Leader | null, never> {
    checkOptions('observe', options, ['signal']);
    const { signal } = options;
    const observer = this.#origin.session.observe(this.#name);
    while (true) {
      const leader = await cancelling(signal, observer, () => observer.next());
      signal?.throwIfAborted();
      yield checked(leader);
    }
  }
}
