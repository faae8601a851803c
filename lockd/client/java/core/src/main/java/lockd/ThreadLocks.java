package lockd;

import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.concurrent.CopyOnWriteArrayList;
import java.util.concurrent.atomic.AtomicLong;
import java.util.function.UnaryOperator;
import java.util.stream.Stream;
import lockd.Binding.Place;

/** One thread's context in one client: its locks, and the mark of {@link Lockd#withoutLocks}. */
final class ThreadLocks {
  /** The locks and the mark that a task takes to another thread. */
  record Context(List<Binding> bindings, boolean isMarked) {}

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

  private boolean isMarked;

  /** Returns whether the thread is in {@link Lockd#withoutLocks}, or runs a task from there. */
  boolean isMarked() {
    return isMarked;
  }

  /** Returns the bindings that this thread's statements on a strict pool depend on. */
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
    borrowed.stream().filter(it -> !it.hasLapsed(true)).forEach(active::add);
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

  /** Returns the place of a block of this guard that begins now. */
  Place placeOf(Guard guard) {
    Place place = isMarked ? Place.WITHOUT_LOCKS : Place.OUTERMOST;
    for (Binding outer : active()) {
      if (outer.guard() != guard) {
        if (!outer.hasLapsed(false)) {
          return Place.NESTED;
        }
        place = Place.OUTERMOST;
      }
    }
    return place;
  }

  /**
   * Returns the context of a new task. Of the ended blocks that only a strict pool minds, it keeps
   * the first, which is enough for the refusal; more would pile up in a chain of tasks.
   */
  Context passOn(UnaryOperator<Binding> transfer) {
    List<Binding> passed = new ArrayList<>();
    boolean hasLapsedOne = false;
    for (Binding binding : active()) {
      boolean hasLapsed = binding.hasLapsed(false);
      if (!hasLapsed || !hasLapsedOne) {
        passed.add(transfer.apply(binding));
      }
      hasLapsedOne |= hasLapsed;
    }
    return new Context(passed.stream().distinct().toList(), isMarked);
  }

  /** Returns the context of a new task that has only this binding. */
  Context only(Binding binding) {
    return new Context(List.of(binding), isMarked);
  }

  /** Runs work with this context added to the thread's own. */
  <T, E extends Exception> T with(Context context, Lockd.Work<T, E> work) throws E {
    List<Binding> added = context.bindings;
    inForce(added).filter(guard -> guard.home != this).forEach(guard -> guard.home.changeOwner());
    int before = borrowed.size();
    boolean wasMarked = isMarked;
    borrowed.addAll(added);
    try {
      isMarked |= context.isMarked;
      return work.run();
    } finally {
      isMarked = wasMarked;
      borrowed.subList(before, borrowed.size()).clear();
      // Even a closed guard joins the unflushed changes, which are then refused.
      inForce(added).forEach(guard -> guard.keepForJpa(this));
    }
  }

  private static Stream<Guard> inForce(List<Binding> bindings) {
    return bindings.stream().filter(it -> !it.hasLapsed(false)).map(Binding::guard);
  }

  /** Runs work with the mark, and with only the guards that it acquires or borrows itself. */
  <T, E extends Exception> T withoutLocks(Lockd.Work<T, E> work) throws E {
    List<Binding> lent = List.copyOf(borrowed);
    List<Guard> own = guards.stream().filter(guard -> !setAside.contains(guard)).toList();
    boolean wasMarked = isMarked;
    try {
      isMarked = true;
      setAside.addAll(own);
      borrowed.clear();
      return work.run();
    } finally {
      isMarked = wasMarked;
      setAside.removeAll(own);
      borrowed.addAll(lent);
    }
  }

  /** Returns the outcome of the transactions under this thread's locks. */
  Outcome outcome() {
    return Outcome.under(active().stream().map(Binding::hold));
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
