package lockd;

import java.util.concurrent.atomic.AtomicBoolean;
import lockd.Session.Loss;

/**
 * Ties a thread's statements to a guard. The origin and the place decide whether a statement that
 * starts after the guard was closed is refused, or runs without the lock.
 *
 * @param hasFailed whether the {@link Guard#call} that this binding comes from has thrown
 */
record Binding(Guard guard, Origin origin, Place place, AtomicBoolean hasFailed) {
  /** The ways in which a thread gets a lock. */
  enum Origin {
    /** The thread has acquired the lock, or is in {@link Guard#call}. */
    BLOCK,
    /** The task is refused once the guard is closed. */
    LENT,
    /** The task may outlive the block: see {@link Binding#hasLapsed}. */
    INHERITED
  }

  /** The contexts in which a block can begin. Each permits less late work than the one before. */
  enum Place {
    /** In {@link Lockd#withoutLocks}, and in no other lock's block. */
    WITHOUT_LOCKS,
    /** In neither of them. A pool that is not strict treats this as {@link #WITHOUT_LOCKS}. */
    OUTERMOST,
    /** In another lock's block. */
    NESTED
  }

  /** Creates the binding of a block that begins in this place. */
  Binding(Guard guard, Place place) {
    this(guard, Origin.BLOCK, place, new AtomicBoolean());
  }

  Hold hold() {
    return guard.hold;
  }

  /**
   * Returns the binding for a task that borrows the lock. The failure of the lender's block refuses
   * that task only if the lender has itself inherited the lock.
   */
  Binding lent() {
    AtomicBoolean failure = origin == Origin.BLOCK ? new AtomicBoolean() : hasFailed;
    return hasOutlivedBlock() ? this : new Binding(guard, Origin.LENT, place, failure);
  }

  /**
   * A lent lock stays lent, so that a task cannot shed it by starting another task. A leader's lock
   * is always lent, because its tasks must not write beside the next leader.
   */
  Binding inherited() {
    Origin next = guard.isLeader ? Origin.LENT : Origin.INHERITED;
    return origin == Origin.BLOCK ? new Binding(guard, next, place, hasFailed) : this;
  }

  /** Returns whether the task has inherited a block that has ended normally. */
  boolean hasOutlivedBlock() {
    return origin == Origin.INHERITED && !hasFailed.get() && hold().hasEndedNormally();
  }

  /** Returns whether the task is ordinary work again for a pool, which then ignores this lock. */
  boolean hasLapsed(boolean isStrict) {
    return (place == Place.WITHOUT_LOCKS || place == Place.OUTERMOST && !isStrict)
        && hasOutlivedBlock();
  }

  /** Returns whether the block is over, however it has ended. */
  boolean hasEnded() {
    return hasFailed.get() || guard.isClosed();
  }

  /** Throws if the lock is lost, or if the block has failed or lent its lock and ended. */
  void check() {
    if (origin != Origin.INHERITED) {
      guard.check();
    }
    Loss loss = origin == Origin.INHERITED ? hold().lossUpToRelease() : null;
    if (loss != null || hasFailed.get()) {
      throw hold().lost(loss == null ? Hold.BLOCK_FAILED : loss);
    }
  }

  /**
   * Returns whether this binding's block has ended, and a new hold has all of its names. A lost
   * lock whose block still runs stays, or a helper could write for the stale job under a new grant.
   */
  boolean isReplacedBy(Hold next) {
    return hold().grants.stream().allMatch(old -> next.grants.stream().anyMatch(old::yieldsTo))
        && hasEnded();
  }
}
