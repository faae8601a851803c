package lockd;

import java.sql.Connection;
import java.sql.SQLException;
import java.sql.SQLNonTransientException;
import java.util.ArrayList;
import java.util.Collections;
import java.util.Comparator;
import java.util.HashMap;
import java.util.HashSet;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.Set;

/**
 * One transaction of a connection: its locks, its tickets, and whether it can still commit. It is
 * <i>fenced</i> from its first statement under a lock. Not thread-safe.
 */
final class Transaction {
  /**
   * The room that kept locks with earlier writes leave for locks that the transaction may still
   * take.
   */
  private static final int RESERVED_TICKETS = 16;

  private final Coverage coverage;
  private final Connection connection;

  /** The acquisitions that stay held until this transaction ends. */
  private final Map<Hold, Hold.Pin> pins = Collections.synchronizedMap(new LinkedHashMap<>());

  /** The pinned acquisitions whose tickets this transaction presents. */
  private final List<Hold> ticketed = new ArrayList<>();

  /** The tickets of the first {@link #joinedCount} of {@link #ticketed}, which only grows. */
  private String joined = "";

  private int joinedCount;

  /** The tickets that were in force at each savepoint, by its object or its name. */
  private final Map<Object, String> savepoints = new HashMap<>();

  /** The thread of the transaction, or null until it is fenced. */
  private ThreadLocks thread;

  private Dialect dialect;

  /** The tickets that are known to be in force. */
  private String presented = "";

  /** The acquisitions that have counted this transaction. */
  private final Set<Hold> counted = new HashSet<>();

  /** The acquisitions that fence this transaction through {@link #presentOverflow}. */
  private final Set<Hold> replaced = new HashSet<>();

  /** The reason why a pinned acquisition has no ticket, or null. */
  private Coverage.Gap gap;

  private boolean isChecked;
  private boolean hasPresented;
  private boolean hasRun;
  private boolean hasWritten;

  /**
   * Whether a procedure or a text of several statements may have committed, which no rollback
   * undoes.
   */
  private boolean mayHaveCommitted;

  /** Whether the isolation level allows tickets after a read. Null until that matters. */
  private Boolean takesLateTickets;

  /** The last error. In PostgreSQL it may have aborted the transaction. */
  private SQLException failure;

  /** The error at which MariaDB or MySQL rolled back, and silently began another transaction. */
  private SQLException rollback;

  /** The gateway's refusal of a stale ticket, which prevents the commit even if it was caught. */
  private SQLException stale;

  Transaction(Coverage coverage, Connection connection) {
    this.coverage = coverage;
    this.connection = connection;
  }

  boolean isFenced() {
    return thread != null;
  }

  boolean mayHaveTickets() {
    return hasPresented;
  }

  boolean mayHaveWritten() {
    return hasWritten;
  }

  boolean wasRolledBack() {
    return rollback != null;
  }

  /** Returns the error for a transaction that {@link #wasRolledBack}. */
  SQLException rollbackError() {
    return SqlErrors.aborted(rollback);
  }

  boolean hasLostLock() {
    return stale != null || pins.keySet().stream().anyMatch(hold -> hold.loss() != null);
  }

  /** Keeps an acquisition, whose tickets later statements present if they can. */
  void keep(Hold hold, ThreadLocks caller) {
    if (thread == null || thread == caller) {
      thread = caller;
      hold.noteWork(caller);
      pins.computeIfAbsent(hold, key -> hold.pin(caller));
    }
  }

  /** Keeps the lock, unless its binding has lapsed meanwhile. Returns whether it is kept. */
  boolean keep(Binding binding, ThreadLocks caller) {
    Hold hold = binding.hold();
    keep(hold, caller);
    // The pin now prevents a release, so only an earlier one can have ended the hold.
    if (binding.hasLapsed(coverage.isStrict) && hold.loss() != null && keeps(hold)) {
      pins.remove(hold).end();
    }
    return keeps(hold);
  }

  boolean keeps(Hold hold) {
    return pins.containsKey(hold);
  }

  /** Takes over the locks of the caller's bindings, and checks all locks. */
  void join(ThreadLocks caller, List<Binding> bindings) throws SQLException {
    if (thread != null && thread != caller) {
      throw new SQLNonTransientException(
          "this connection's transaction has the tickets of another thread: borrow a connection for"
              + " each thread",
          SqlErrors.INVALID_STATE);
    }
    thread = caller;
    dialect = dialect == null ? Dialect.of(connection) : dialect;
    bindings.forEach(binding -> binding.hold().noteWork(caller));
    checkLocks(bindings);
    for (Binding binding : bindings) {
      if (!ticketed.contains(binding.hold()) && keep(binding, caller)) {
        ticketed.add(binding.hold());
        // Another thread may have closed the guard before the pin.
        checkLocks(List.of());
      }
    }
  }

  private void checkLocks(List<Binding> bindings) throws SQLException {
    if (stale != null) {
      throw new SQLNonTransientException(stale.getMessage(), stale.getSQLState(), stale);
    }
    try {
      pins.keySet().forEach(Hold::check);
      bindings.forEach(Binding::check);
    } catch (LockLostException e) {
      throw SqlErrors.lost(e);
    }
  }

  /** Presents the tickets that this statement needs, unless they are in force. */
  void presentBefore(SqlText sql) throws SQLException {
    if (rollback != null && (sql.kind == SqlText.Kind.DDL || sql.mayHideCommit(dialect))) {
      // The statement could commit the work that has followed the rollback.
      throw SqlErrors.aborted(rollback);
    } else if (sql.kind == SqlText.Kind.ROLLBACK_TO) {
      // An aborted transaction accepts no other statement.
      return;
    } else if (presented.isEmpty()) {
      replaced.clear();
    }
    addKeptTickets(sql);
    present();
    // The check is a query, after which a snapshot could take no further tickets.
    if (!isChecked && !counted.isEmpty() && (sql.kind == SqlText.Kind.QUERY || sql.mayWrite())) {
      coverage.check(connection, dialect);
      isChecked = true;
    }
    if (gap != null && sql.mayWrite() && !presentOverflow()) {
      throw gap.refusal();
    }
  }

  private void present() throws SQLException {
    if (joinedCount != ticketed.size()) {
      joined = Grant.tickets(ticketed.stream().flatMap(hold -> hold.grants.stream()));
      joinedCount = ticketed.size();
    }
    send(joined);
    count(ticketed);
  }

  private void count(List<Hold> holds) {
    for (Hold hold : holds) {
      if (hold.countTickets() > 0 && counted.add(hold)) {
        hold.fencedTransactions.incrementAndGet();
      }
    }
  }

  private void send(String tickets) throws SQLException {
    if (tickets.equals(presented)) {
      return;
    }
    hasPresented = coverage.hasGateway;
    boolean isAccepted;
    try {
      isAccepted = !hasPresented || dialect.present(connection, tickets);
    } catch (SQLException e) {
      Wants newest = List.copyOf(pins.keySet()).getLast().wants;
      throw SqlErrors.ofPresentation(SqlErrors.withoutTickets(e), newest);
    }
    if (!isAccepted) {
      throw SqlErrors.noGateway();
    }
    presented = tickets;
  }

  /** Notes a statement that was sent, whether or not it has succeeded. */
  void ran(SqlText sql, boolean hasSucceeded) {
    hasRun |= hasSucceeded;
    if (dialect != null && sql.mayHideCommit(dialect)) {
      mayHaveCommitted();
    }
    hasWritten = hasWritten || mayHaveCommitted || sql.mayWrite();
    if (hasSucceeded) {
      for (SqlText.Part part : sql.parts) {
        if (part.kind() == SqlText.Kind.SAVEPOINT) {
          setSavepoint(part.savepoint());
        } else if (part.kind() == SqlText.Kind.ROLLBACK_TO) {
          rolledBackTo(part.savepoint());
        }
      }
    }
    if (dialect == Dialect.MYSQL && sql.mayEndTickets()) {
      // If the tickets are still in force, presenting them again changes nothing.
      presented = "";
      if (sql.kind == SqlText.Kind.DDL) {
        // DDL commits before it runs, unless the server cannot parse it.
        record(hasSucceeded ? Outcome.COMMITTED : hasRun ? Outcome.UNKNOWN : Outcome.ROLLED_BACK);
        hasRun &= !hasSucceeded;
      }
    }
  }

  /** Notes a call that may have committed the work so far, and so ended the tickets. */
  void mayHaveCommitted() {
    presented = "";
    mayHaveCommitted = true;
    pins.values().forEach(Hold.Pin::doubt);
  }

  /** Notes an unchecked exception, after which the server may or may not have run the call. */
  void interrupted(Throwable cause) {
    failure = failure == null ? new SQLException(cause.toString(), cause) : failure;
  }

  void setSavepoint(Object savepoint) {
    // A name that is used twice may mean either savepoint.
    savepoints.merge(savepoint, presented, (first, second) -> first.equals(second) ? first : "");
  }

  void rolledBackTo(Object savepoint) {
    if (dialect == Dialect.POSTGRESQL) {
      presented = savepoints.getOrDefault(savepoint, "");
      replaced.clear();
    }
  }

  /** Notes that errors can occur unseen, because the caller has an object of the driver. */
  void expose() {
    if (isFenced() && failure == null) {
      failure =
          new SQLException("an error on the unwrapped driver connection, which lockd cannot see");
    }
  }

  /** Notes an error of the driver. */
  void failed(SQLException error) {
    if (dialect == null) {
      return;
    }
    // PostgreSQL answers all statements after the first error with 25P02.
    failure = failure != null && SqlErrors.state(error).equals("25P02") ? failure : error;
    if (dialect.beginsAgainAfter(connection, error)) {
      presented = "";
      // The program loses nothing if the transaction consisted of the failed statement.
      rollback = rollback == null && hasRun ? error : rollback;
    }
  }

  /** Notes a rollback that the server has made in the middle of a batch. */
  void rolledBackAt(SQLException error) {
    presented = "";
    rollback = rollback == null ? error : rollback;
  }

  /** Returns the error to report for a failed statement, which the fence may have caused. */
  SQLException explain(SQLException cause) {
    SQLException error = SqlErrors.nonTransient(cause);
    if (!isFenced()) {
      return error;
    }
    SQLException lost = null;
    try {
      // The fence ends the session of a stale writer, which looks like any broken connection. Its
      // refusal does not tell the reason of the loss either.
      pins.keySet().forEach(Hold::check);
    } catch (LockLostException loss) {
      lost = SqlErrors.lost(loss);
      lost.addSuppressed(cause);
    }
    if (SqlErrors.is(FenceRefusal.STALE, error)) {
      stale = outcomeOfStaleLock().attachTo(lost == null ? error : lost);
      return stale;
    } else if (lost != null) {
      return lost;
    }
    if (SqlErrors.is(FenceRefusal.NO_TICKET, error) && gap != null && !withoutTicket().isEmpty()) {
      String text =
          error.getMessage() + "; " + gap.text + " (" + withoutTicket().getFirst().wants + ")";
      error = new SQLNonTransientException(text, error.getSQLState(), error);
    }
    return FenceRefusal.of(error).isPresent()
        ? Outcome.under(locks().stream()).attachTo(error)
        : error;
  }

  /** Whether the last error was a refusal, after which the gateway may close the connection. */
  boolean wasRefused() {
    return failure != null && FenceRefusal.of(failure).isPresent();
  }

  /** Checks that the locks are held, and that this is still the transaction that was fenced. */
  void beginCommit(List<Binding> bindings) throws SQLException {
    checkLocks(bindings);
    if (rollback != null) {
      throw SqlErrors.aborted(rollback);
    } else if (failure != null && !dialect.canCommit(connection)) {
      throw SqlErrors.aborted(failure);
    }
    try {
      if (hasWritten) {
        pins.values().forEach(Hold.Pin::beginCommit);
      }
    } catch (LockLostException e) {
      record(Outcome.ROLLED_BACK);
      throw SqlErrors.lost(e);
    }
  }

  /** Sends COMMIT or ROLLBACK if the driver might not. Returns whether it has done so. */
  boolean endTickets(String command) throws SQLException {
    return hasPresented && dialect.end(connection, command);
  }

  /** Tells the locks the outcome of a commit, for the errors that report their loss. */
  void record(Outcome outcome) {
    if (hasWritten) {
      boolean isInDoubt = mayHaveCommitted && outcome == Outcome.ROLLED_BACK;
      pins.values().forEach(pin -> pin.record(isInDoubt ? Outcome.UNKNOWN : outcome));
    }
  }

  void releaseLocks() {
    pins.values().forEach(Hold.Pin::end);
  }

  /**
   * Adds the tickets of kept locks, as far as the gateway would accept them. A refusal would also
   * fail a transaction that has changed nothing under these locks.
   */
  private void addKeptTickets(SqlText sql) throws SQLException {
    gap = null;
    if (ticketed.size() == pins.size() || hasRun && !sql.mayWrite()) {
      return;
    }
    int count = ticketed.stream().mapToInt(Hold::countTickets).sum();
    List<Hold> kept = new ArrayList<>(withoutTicket());
    // A lock that other transactions have written under is the least likely to be needed here.
    kept.sort(Comparator.comparing(Hold::outcome));
    for (Hold hold : kept) {
      boolean isLikelyNeeded = hold.outcome() == Outcome.ROLLED_BACK;
      int limit = Coverage.TICKETS_MAX - (isLikelyNeeded ? 0 : RESERVED_TICKETS);
      if (hasRun && !takesLateTickets()) {
        gap = Coverage.Gap.AFTER_SNAPSHOT;
      } else if (count + hold.countTickets() > limit) {
        gap = Coverage.Gap.TOO_MANY;
      } else {
        ticketed.add(hold);
        count += hold.countTickets();
      }
    }
  }

  private boolean takesLateTickets() throws SQLException {
    if (takesLateTickets == null) {
      takesLateTickets =
          connection.getTransactionIsolation() <= Connection.TRANSACTION_READ_COMMITTED;
    }
    return takesLateTickets;
  }

  /**
   * Presents the kept locks that have found no room, and then the usual tickets again. A replaced
   * ticket still fences the transaction, although guard rules no longer see it. Returns false if
   * the gateway would not accept that.
   */
  private boolean presentOverflow() throws SQLException {
    List<Hold> missing = withoutTicket().stream().filter(it -> !replaced.contains(it)).toList();
    if (missing.isEmpty()) {
      return true;
    }
    int total = pins.keySet().stream().mapToInt(Hold::countTickets).sum();
    // MariaDB's gateway refuses to drop a ticket after a write to a guarded table.
    if (dialect == Dialect.MYSQL && hasWritten
        || total > Coverage.TRANSACTION_TICKETS_MAX
        || !takesLateTickets()) {
      return false;
    }
    List<Grant> grants =
        missing.stream().flatMap(hold -> hold.grants.stream()).filter(it -> !it.shared()).toList();
    for (int first = 0; first < grants.size(); first += Coverage.TICKETS_MAX) {
      send(Grant.tickets(grants.stream().skip(first).limit(Coverage.TICKETS_MAX)));
    }
    present();
    replaced.addAll(missing);
    count(missing);
    return true;
  }

  private List<Hold> withoutTicket() {
    return pins.keySet().stream()
        .filter(it -> it.countTickets() > 0 && !ticketed.contains(it))
        .toList();
  }

  /** Returns the acquisitions that this transaction keeps, or has kept until its end. */
  List<Hold> locks() {
    // The copy is for a thread whose `cancel` fails while a statement runs.
    return List.copyOf(pins.keySet());
  }

  /** The gateway does not say which lock is stale, so locks that disagree give no certainty. */
  private Outcome outcomeOfStaleLock() {
    List<Hold> lost = pins.keySet().stream().filter(hold -> hold.loss() != null).toList();
    List<Outcome> outcomes =
        (lost.isEmpty() ? ticketed : lost).stream().map(Hold::outcome).distinct().toList();
    return outcomes.size() == 1 ? outcomes.getFirst() : Outcome.UNKNOWN;
  }
}
