package lockd;

import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.concurrent.CopyOnWriteArrayList;
import java.util.concurrent.atomic.AtomicLong;

/** The locks that one thread has from one client. */
final class ThreadLocks {
  private static final AtomicLong OWNERS = new AtomicLong();

  /** The guards that this thread has acquired, and that are neither closed nor detached. */
  final List<Guard> guards = new CopyOnWriteArrayList<>();

  /** The guards that were lent to the running task. They stay here even if closed. */
  final List<Guard> borrowed = new ArrayList<>();

  /** The {@link #guards} that {@link Lockd#withoutLocks} has set aside. */
  final List<Guard> setAside = new ArrayList<>();

  /** The pins with which this thread's open transactions keep locks held. */
  final List<Hold.Pin> pins = new CopyOnWriteArrayList<>();

  /** The acquisitions whose guards were closed in this thread's current JPA transaction. */
  final List<Hold> unflushed = new ArrayList<>();

  /** The connections on which a JPA provider has an open transaction, the innermost last. */
  final List<Transactions> jpaConnections = new CopyOnWriteArrayList<>();

  /** The locks that were taken through a {@link ReentrantView}. Only the thread itself uses it. */
  final Map<Wants, ReentrantView.Entry> entered = new HashMap<>();

  /** The locks of other tasks that run on this thread while it waits, by their depth. */
  private final Map<Long, ThreadLocks> guests = new HashMap<>();

  private final AtomicLong owner;

  ThreadLocks() {
    this(new AtomicLong(OWNERS.incrementAndGet()));
  }

  private ThreadLocks(AtomicLong owner) {
    this.owner = owner;
  }

  /**
   * Returns the locks of the running task, which may be one of the {@link ForkJoinGuests}. These
   * tasks share the holder's owner, because a wait for the holder would be a deadlock.
   */
  ThreadLocks ofRunningTask() {
    long depth = ForkJoinGuests.depth();
    return depth == 0 ? this : guests.computeIfAbsent(depth, key -> new ThreadLocks(owner));
  }

  /** Returns the guards whose tickets this thread's transactions present. */
  List<Guard> active() {
    List<Guard> active = new ArrayList<>();
    for (Guard guard : guards) {
      if (guard.staysWithThread()) {
        active.add(guard);
      } else {
        guard.detach();
      }
    }
    active.removeAll(setAside);
    active.addAll(borrowed);
    return active;
  }

  /** Runs work with these guards too. */
  <T, E extends Exception> T with(List<Guard> lent, Lockd.Work<T, E> work) throws E {
    lent.stream().filter(guard -> guard.home != this).forEach(guard -> guard.home.changeOwner());
    borrowed.addAll(lent);
    try {
      return work.run();
    } finally {
      lent.forEach(borrowed::remove);
      // Even a closed guard joins the unflushed changes, which are then refused.
      lent.forEach(guard -> guard.keepForJpa(this));
    }
  }

  /** Runs work with only the guards that it acquires or borrows itself. */
  <T, E extends Exception> T withoutLocks(Lockd.Work<T, E> work) throws E {
    List<Guard> lent = List.copyOf(borrowed);
    List<Guard> own = guards.stream().filter(guard -> !setAside.contains(guard)).toList();
    try {
      setAside.addAll(own);
      borrowed.clear();
      return work.run();
    } finally {
      setAside.removeAll(own);
      borrowed.addAll(lent);
    }
  }

  /** Returns the outcome of the transactions under this thread's locks. */
  Outcome outcome() {
    return active().stream().map(it -> it.hold.outcome()).reduce(Outcome.ROLLED_BACK, Outcome::and);
  }

  /** Returns the name under which the cell checks this thread's waits for deadlocks. */
  String owner() {
    return "thread-" + owner.get();
  }

  /**
   * Starts a new owner, because another thread now uses one of this thread's locks. This thread may
   * then wait for that lock without a deadlock.
   */
  void changeOwner() {
    owner.set(OWNERS.incrementAndGet());
  }
}
