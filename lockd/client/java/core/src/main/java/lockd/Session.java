package lockd;

import java.util.Arrays;
import java.util.HashMap;
import java.util.LinkedHashSet;
import java.util.Map;
import java.util.NavigableMap;
import java.util.Optional;
import java.util.Set;
import java.util.TreeMap;
import java.util.TreeSet;
import java.util.concurrent.CompletableFuture;
import java.util.function.Consumer;
import java.util.function.Supplier;
import lockd.Frame.Outcome;
import lockd.Frame.Plain;
import lockd.Frame.Refusal;
import lockd.LockLostException.Reason;

/**
 * The state machine of one session, from its opening to its end. It has no socket, clock or thread,
 * so that tests can replay the conformance transcripts against it. Times are milliseconds. Not
 * thread-safe.
 *
 * <p>Any allocation can fail. So each step adds to its new place before it removes from the old
 * one, and can be repeated after an {@link OutOfMemoryError}.
 */
final class Session {
  /** A time that is never reached, and to which a duration can be added without overflow. */
  static final long NEVER = Long.MAX_VALUE / 4;

  static final Loss CLIENT_CLOSED = new Loss(Reason.CLIENT_CLOSED, "the client was closed");

  /** How far sequence numbers may run ahead of the oldest unanswered request. */
  private static final int WINDOW = 1024;

  private static final long RETRY_MIN_MS = 5;
  private static final long RETRY_MAX_MS = 500;

  /** A connection is suspect once a renewal is unanswered for the lease divided by this. */
  private static final int PATIENCE_PART = 3;

  record Settings(
      long ttl, long lease, long interval, String description, Map<String, String> labels) {}

  /** The reason why a session or one of its grants has ended. */
  record Loss(Reason reason, String text) {}

  /** The operations of a request, with their tags. */
  private enum Kind {
    ACQUIRE(0),
    CANCEL(1),
    RELEASE(2),
    CLOSE(4);

    private final int tag;

    Kind(int tag) {
      this.tag = tag;
    }
  }

  /** A request. An acquisition's call also stands for the resulting grant. */
  static final class Call {
    final CompletableFuture<Outcome> outcome = new CompletableFuture<>();

    /** Completes if the grant is lost before it is released. */
    final CompletableFuture<Loss> loss = new CompletableFuture<>();

    /** Completes when the cell has queued the acquisition. */
    final CompletableFuture<Void> queued = new CompletableFuture<>();

    /** The time at which the acquisition's grant arrived. */
    long grantedAt;

    private final Kind kind;
    private final byte[] fields;

    /** The acquisition that a Cancel names. */
    private Call subject;

    private long sequence;
    private long token;
    private boolean isCancelled;

    /** The lock is being broken, although its grant has not arrived yet. */
    private boolean isTaken;

    private Call(Kind kind, Encoder fields) {
      this.kind = kind;
      this.fields = fields.finish();
    }

    /** Creates an acquisition with these encoded fields. */
    static Call acquisition(Encoder fields) {
      return new Call(Kind.ACQUIRE, fields);
    }

    boolean isQueued() {
      return queued.isDone();
    }
  }

  /** Completes when the session becomes usable or ends. */
  final CompletableFuture<Void> settled = new CompletableFuture<>();

  private final byte[] nonce;
  private final Settings settings;
  private final Consumer<byte[]> output;
  private final Supplier<Optional<String>> obstacle;
  private final Renewal renewal;
  private final Backoff backoff;
  private final Set<Call> unsent = new LinkedHashSet<>();

  /** The requests that were sent and have no final outcome, by sequence number. */
  private final NavigableMap<Long, Call> pending = new TreeMap<>();

  /** The pending requests that have had no answer at all. */
  private final TreeSet<Long> unanswered = new TreeSet<>();

  /** The times at which refused requests are sent again, by sequence number. */
  private final Map<Long, Long> retries = new TreeMap<>();

  private final Map<Long, Call> held = new HashMap<>();
  private long id;
  private long lastSequence;
  private long connectedAt = NEVER;
  private long firstOpen = NEVER;
  private long lastOpen = NEVER;
  private long openDue = NEVER;
  private boolean isOpen;
  private boolean isUsable;
  private Loss closing;
  private Loss end;
  private boolean hasReportedEnd;
  private Refusal refusal;

  /**
   * Creates a session that passes the payload of each frame to send to {@code output}. If the lease
   * runs out, {@code obstacle} supplies the reason why renewals have failed, if it is known.
   */
  Session(
      byte[] nonce,
      Settings settings,
      Consumer<byte[]> output,
      Supplier<Optional<String>> obstacle) {
    this.nonce = nonce;
    this.settings = settings;
    this.output = output;
    this.obstacle = obstacle;
    this.renewal = new Renewal(settings.lease(), settings.interval());
    this.backoff = new Backoff(RETRY_MIN_MS, RETRY_MAX_MS, Arrays.hashCode(nonce));
  }

  /** Starts to use a connection to the leader, and repeats everything that is unanswered. */
  void connected(long now) {
    if (isAlive(now)) {
      connectedAt = now;
      openDue = now;
      retries.clear();
      if (isOpen) {
        keepAlive(now);
        pending.values().forEach(this::transmit);
      }
      tick(now);
    }
  }

  void disconnected(long now) {
    connectedAt = NEVER;
    tick(now);
  }

  /** Submits an acquisition with these encoded fields. */
  Call acquire(long now, Encoder fields) {
    return submit(now, Call.acquisition(fields));
  }

  Call submit(long now, Call call) {
    if (isAlive(now)) {
      unsent.add(call);
      tick(now);
    } else {
      call.outcome.complete(Plain.SESSION_ENDED);
    }
    return call;
  }

  /** Gives up an acquisition whose caller has left, whether or not it was granted meanwhile. */
  void withdraw(long now, Call acquire) {
    if (held.containsKey(acquire.sequence)) {
      release(now, acquire);
    } else if (!acquire.isCancelled) {
      cancel(now, acquire);
    }
  }

  /** Gives up an acquisition. A grant that arrives later is released. */
  void cancel(long now, Call acquire) {
    if (isAlive(now) && !unsent.remove(acquire) && pending.containsKey(acquire.sequence)) {
      unsent.add(cancelOf(acquire));
      acquire.isCancelled = true;
      // A retry of the acquisition could overtake the Cancel, and acquire the lock after all.
      if (retries.containsKey(acquire.sequence)) {
        forget(acquire);
      }
    }
    tick(now);
  }

  Call release(long now, Call acquire) {
    Call release = releaseOf(acquire);
    Long sequence = acquire.sequence;
    if (!isAlive(now)) {
      release.outcome.complete(Plain.SESSION_ENDED);
    } else if (held.containsKey(sequence)) {
      unsent.add(release);
      held.remove(sequence);
    } else {
      release.outcome.complete(Plain.NOT_HELD);
    }
    tick(now);
    return release;
  }

  /** Gives up all grants at once, and asks the cell to end the session. */
  Call close(long now) {
    closing = CLIENT_CLOSED;
    held.values().forEach(call -> call.loss.complete(closing));
    if (firstOpen == NEVER) {
      abort();
    }
    return submit(now, new Call(Kind.CLOSE, new Encoder()));
  }

  /** Ends a session that is being closed, without the cell's confirmation. */
  void abort() {
    if (end == null) {
      end(closing);
    }
  }

  void receive(long now, Frame frame) {
    if (!isAlive(now)) {
      return;
    }
    if (isOpen) {
      if (frame instanceof Frame.OfSession about && about.session() == id) {
        receiveWhileOpen(now, about);
      }
    } else if (frame instanceof Frame.Opened opened && isOwn(opened.nonce())) {
      id = opened.session();
      isOpen = true;
      backoff.reset();
      renewal.start(firstOpen);
    } else if (frame instanceof Frame.OpenRefused refused && isOwn(refused.nonce())) {
      if (refused.refusal().retry()) {
        lastOpen = NEVER;
        openDue = now + backoff.next();
      } else {
        refusal = refused.refusal();
        end(new Loss(Reason.SESSION_ENDED, refusal.text()));
      }
    }
    // If the Opened frame arrived late, the session becomes usable only with its first timely
    // renewal.
    if (isOpen && end == null && now < renewal.deadline()) {
      isUsable = true;
      settled.complete(null);
    }
    tick(now);
  }

  /** Ends the session if its deadline has passed, and otherwise sends everything that is due. */
  void tick(long now) {
    if (!isAlive(now) || connectedAt == NEVER) {
      return;
    }
    if (!isOpen) {
      if (now >= openDue) {
        open(now);
      }
      return;
    }
    if (now >= renewal.due()) {
      keepAlive(now);
    }
    for (var each = retries.entrySet().iterator(); each.hasNext(); ) {
      var retry = each.next();
      if (now >= retry.getValue()) {
        transmit(pending.get(retry.getKey()));
        each.remove();
      }
    }
    while (isUsable && !unsent.isEmpty() && lastSequence < acknowledged() + WINDOW) {
      Call call = unsent.iterator().next();
      Long sequence = lastSequence + 1;
      unanswered.add(sequence);
      pending.put(sequence, call);
      call.sequence = ++lastSequence;
      unsent.remove(call);
      transmit(call);
    }
  }

  /** Returns whether the session has not ended. Ends it first if its deadline has passed. */
  boolean isAlive(long now) {
    if (now >= deadline()) {
      String text =
          obstacle
              .get()
              .map(why -> "the session could not be renewed: " + why)
              .orElse(
                  "the session was not renewed in time, because the process was paused or the cell"
                      + " was unreachable");
      end(new Loss(Reason.LEASE_RAN_OUT, text));
    }
    if (end != null && !hasReportedEnd) {
      reportEnd();
    }
    return end == null;
  }

  /** Returns the end of the lease, or {@link #NEVER} while the session is not usable. */
  long deadline() {
    return isUsable ? renewal.deadline() : NEVER;
  }

  /** Returns the time of the next {@link #tick} that has something to do. */
  long due() {
    if (end != null || connectedAt == NEVER) {
      return deadline();
    }
    long due = Math.min(deadline(), isOpen ? renewal.due() : openDue);
    for (long retry : retries.values()) {
      due = Math.min(due, retry);
    }
    return due;
  }

  /** Returns when to try another node, because this one leaves a renewal or the Open unanswered. */
  long suspectAt() {
    long since = Math.max(connectedAt, isOpen ? renewal.waitingSince() : lastOpen);
    return end == null ? since + settings.lease() / PATIENCE_PART : NEVER;
  }

  /** Returns the number that the cell gave this session when it was opened. */
  long id() {
    return id;
  }

  boolean hasPending() {
    return !pending.isEmpty();
  }

  /** Returns the reason why the session has ended, or null. */
  Loss end() {
    return end;
  }

  /** Returns the reason why the cell refused to open the session, or null. */
  Refusal refusal() {
    return refusal;
  }

  private boolean isOwn(byte[] answered) {
    return firstOpen != NEVER && Arrays.equals(nonce, answered);
  }

  private void receiveWhileOpen(long now, Frame.OfSession frame) {
    if (frame instanceof Frame.KeptAlive kept) {
      renewal.answered(kept.number());
    } else if (frame instanceof Frame.SessionEnded ended) {
      endByCell(ended.wasClosed());
    } else if (frame instanceof Frame.Reply reply && pending.containsKey(reply.sequence())) {
      replied(now, pending.get(reply.sequence()), reply.outcome());
    } else if (frame instanceof Frame.Lost lost) {
      if (held.containsKey(lost.acquire())) {
        String text = "an operator broke it (" + lost.reason() + ")";
        held.get(lost.acquire()).loss.complete(new Loss(Reason.BROKEN, text));
      } else if (pending.containsKey(lost.acquire())) {
        pending.get(lost.acquire()).isTaken = true;
      }
    }
  }

  private void replied(long now, Call call, Outcome outcome) {
    if (outcome == Plain.QUEUED) {
      unanswered.remove(call.sequence);
      retries.remove(call.sequence);
      call.queued.complete(null);
    } else if (outcome instanceof Refusal refused && refused.tag() == Refusal.NO_SESSION) {
      endByCell(false);
    } else if (outcome instanceof Refusal refused && refused.retry() && !call.isCancelled) {
      retries.put(call.sequence, now + backoff.next());
    } else {
      backoff.reset();
      if (!call.isCancelled && !call.outcome.isDone()) {
        call.outcome.complete(call.kind == Kind.ACQUIRE ? acquired(now, call, outcome) : outcome);
      }
      if (call.kind == Kind.CANCEL) {
        forget(call.subject);
      } else if (call.kind == Kind.CLOSE) {
        endByCell(true);
      }
      forget(call);
    }
  }

  /** Records the final outcome of an acquisition, and returns the outcome for its caller. */
  private Outcome acquired(long now, Call call, Outcome outcome) {
    if (outcome instanceof Frame.Granted granted) {
      call.token = granted.slots().getFirst().token();
      call.grantedAt = now;
      if (call.isTaken) {
        unsent.add(releaseOf(call));
        return Plain.OVER;
      }
      held.put(call.sequence, call);
      if (closing != null) {
        call.loss.complete(closing);
      }
    } else if (call.isTaken) {
      // The cell repeats its notice of the break until the acquisition is cancelled.
      unsent.add(cancelOf(call));
    }
    return outcome;
  }

  private void forget(Call call) {
    Long sequence = call.sequence;
    pending.remove(sequence);
    unanswered.remove(sequence);
    retries.remove(sequence);
  }

  private void endByCell(boolean wasClosed) {
    end(
        wasClosed
            ? new Loss(Reason.CLIENT_CLOSED, "the session was closed")
            : new Loss(Reason.SESSION_ENDED, "the cell has ended the session"));
  }

  private void end(Loss loss) {
    end = loss;
    isUsable = false;
    reportEnd();
  }

  private void reportEnd() {
    held.values().forEach(call -> call.loss.complete(end));
    pending.values().forEach(call -> call.outcome.complete(Plain.SESSION_ENDED));
    unsent.forEach(call -> call.outcome.complete(Plain.SESSION_ENDED));
    held.clear();
    pending.clear();
    unsent.clear();
    settled.complete(null);
    hasReportedEnd = true;
  }

  private long acknowledged() {
    return unanswered.isEmpty() ? lastSequence : unanswered.first() - 1;
  }

  private void open(long now) {
    firstOpen = Math.min(firstOpen, now);
    lastOpen = now;
    openDue = NEVER;
    Encoder frame = new Encoder().number(1).raw(nonce).number(settings.ttl());
    frame.string(settings.description()).number(settings.labels().size());
    settings.labels().forEach((key, value) -> frame.string(key).string(value));
    output.accept(frame.finish());
  }

  private void keepAlive(long now) {
    output.accept(new Encoder().number(2).number(id).number(renewal.send(now)).finish());
  }

  private void transmit(Call call) {
    Encoder frame = new Encoder().number(3).number(id).number(call.sequence);
    output.accept(frame.number(acknowledged()).number(call.kind.tag).raw(call.fields).finish());
  }

  private static Call cancelOf(Call acquire) {
    Call cancel = new Call(Kind.CANCEL, new Encoder().number(acquire.sequence));
    cancel.subject = acquire;
    return cancel;
  }

  private static Call releaseOf(Call acquire) {
    return new Call(Kind.RELEASE, new Encoder().number(acquire.sequence).number(acquire.token));
  }
}
