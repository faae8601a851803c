package lockd;

import static java.lang.System.Logger.Level.WARNING;

import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.concurrent.CopyOnWriteArrayList;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.concurrent.atomic.AtomicLong;
import java.util.stream.Stream;

/** The locks that one thread has from one client. */
final class ThreadLocks {
  /** Whether this process has logged a statement that outlived its block. */
  static final AtomicBoolean HAS_WARNED = new AtomicBoolean();

  private static final AtomicLong OWNERS = new AtomicLong();

  /** The guards that this thread has acquired, and that are neither closed nor detached. */
  final List<Guard> guards = new CopyOnWriteArrayList<>();

  /** The bindings that the running task has brought along, the innermost last. */
  final List<Binding> borrowed = new ArrayList<>();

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

  private final AtomicLong owner = new AtomicLong(OWNERS.incrementAndGet());

  /** Returns the bindings whose tickets this thread's transactions present. */
  List<Binding> active() {
    List<Binding> active = new ArrayList<>();
    for (Guard guard : guards) {
      if (guard.isClosed()) {
        guard.detach();
      } else if (!setAside.contains(guard)) {
        active.add(guard.binding);
      }
    }
    if (borrowed.isEmpty()) {
      return active;
    }
    borrowed.stream().filter(it -> !it.hasLapsed()).forEach(active::add);
    // Hide the ended grants that this thread's open guards have replaced. Remove only one
    // occurrence of each, so that a task which runs inside the new block keeps its own.
    active.stream()
        .filter(it -> it.origin() == Binding.Origin.BLOCK && it.guard().home == this)
        .map(Binding::guard)
        .distinct()
        .flatMap(guard -> guard.replaced.stream())
        .toList()
        .forEach(active::remove);
    return active;
  }

  List<Binding> toLend() {
    return active().stream().map(Binding::lent).distinct().toList();
  }

  /**
   * Returns the bindings that a new task inherits. They include at most one whose block has ended,
   * which is enough for the warning; more would pile up in a chain of tasks.
   */
  List<Binding> toInherit() {
    Stream<Binding> active = active().stream().map(Binding::inherited);
    return Stream.concat(active, lapsed().limit(1)).distinct().toList();
  }

  /** Logs the first statement of the process that runs without a lock that it has inherited. */
  void warnIfLapsed(Transaction transaction) {
    if (borrowed.isEmpty() || HAS_WARNED.get()) {
      return;
    }
    List<Hold> active = active().stream().map(Binding::hold).toList();
    lapsed()
        .map(Binding::hold)
        .filter(hold -> !transaction.keeps(hold))
        .filter(hold -> active.stream().noneMatch(it -> it.wants.equals(hold.wants)))
        .findFirst()
        .filter(hold -> !HAS_WARNED.getAndSet(true))
        .ifPresent(
            hold ->
                Engine.LOG.log(
                    WARNING,
                    "lock "
                        + hold.wants
                        + ": a statement started after the lock's block had ended, so it runs"
                        + " without that lock and is not fenced. If it belongs to the job, await it"
                        + " in the block, or `lend` the lock to it. This is logged once."));
  }

  private Stream<Binding> lapsed() {
    return borrowed.stream().filter(it -> it.hold().countTickets() > 0 && it.hasLapsed());
  }

  /** Runs work with these bindings too. */
  <T, E extends Exception> T with(List<Binding> added, Lockd.Work<T, E> work) throws E {
    inForce(added).filter(guard -> guard.home != this).forEach(guard -> guard.home.changeOwner());
    int before = borrowed.size();
    borrowed.addAll(added);
    try {
      return work.run();
    } finally {
      borrowed.subList(before, borrowed.size()).clear();
      // Even a closed guard joins the unflushed changes, which are then refused.
      inForce(added).forEach(guard -> guard.keepForJpa(this));
    }
  }

  private static Stream<Guard> inForce(List<Binding> bindings) {
    return bindings.stream().filter(it -> !it.hasLapsed()).map(Binding::guard);
  }

  /** Runs work with only the guards that it acquires or borrows itself. */
  <T, E extends Exception> T withoutLocks(Lockd.Work<T, E> work) throws E {
    List<Binding> lent = List.copyOf(borrowed);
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
    return active().stream()
        .map(it -> it.hold().outcome())
        .reduce(Outcome.ROLLED_BACK, Outcome::and);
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
