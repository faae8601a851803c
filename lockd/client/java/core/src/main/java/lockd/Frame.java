package lockd;

import static java.nio.charset.StandardCharsets.UTF_8;

import java.io.DataInput;
import java.io.IOException;
import java.net.ProtocolException;
import java.util.List;
import java.util.regex.Pattern;

/** A frame from a node, as lockd/PROTOCOL.md defines it. */
sealed interface Frame {
  int BYTES_MAX = 64 * 1024;

  /** The form of a ticket. MariaDB needs tickets in SQL text, so no other characters may pass. */
  Pattern TICKET = Pattern.compile("[\\w.-]+");

  /** A frame about one session. */
  sealed interface OfSession extends Frame {
    long session();
  }

  record Welcome(long version, byte[] cell, long node) implements Frame {}

  record Member(long node, String address) {}

  /** The node does not lead. The leader is null if the node does not know it. */
  record Redirect(Member leader) implements Frame {}

  record Members(long epoch, List<Member> each) implements Frame {}

  record Pong() implements Frame {}

  record Dismissed(boolean isFinal, String reason) implements Frame {}

  record Opened(byte[] nonce, long session) implements Frame {}

  record OpenRefused(byte[] nonce, Refusal refusal) implements Frame {}

  record KeptAlive(long session, long number) implements OfSession {}

  record SessionEnded(long session, boolean wasClosed) implements OfSession {}

  record Reply(long session, long sequence, Outcome outcome) implements OfSession {}

  record Lost(long session, long acquire, String reason) implements OfSession {}

  /** The answer to a query for a lock: a page of its holders, or a refusal. */
  record Answer(long id, List<Election.Leader> holders, boolean hasMore, Refusal refusal)
      implements Frame {}

  /** The answer to a query that expires a session. */
  record Expiring(long id, boolean hasEnded) implements Frame {}

  /** A frame of a later version, which is ignored. */
  record Unknown() implements Frame {}

  /** The result of a request. */
  sealed interface Outcome {}

  record Granted(List<Slot> slots, List<String> tickets) implements Outcome {
    /** Leaves out the tickets. */
    @Override
    public String toString() {
      return "Granted" + slots;
    }
  }

  /** One granted lock: the index of the lock in the request, its token and its permit's number. */
  record Slot(int want, long token, int number) {}

  record Refusal(boolean retry, String text, int tag) implements Outcome {
    static final int NO_SESSION = 0;
    static final int QUOTA = 5;
    static final int HELD_ALREADY = 11;
    static final int UPGRADE = 12;
    static final int DEADLOCK = 14;
    static final int BUSY = 19;
    static final int NO_RIGHT = 20;

    /** Returns whether the thread would wait for itself, directly or through other threads. */
    boolean isDeadlock() {
      return tag == HELD_ALREADY || tag == UPGRADE || tag == DEADLOCK;
    }
  }

  /** The outcomes whose fields this client does not need. */
  enum Plain implements Outcome {
    QUEUED,
    NOT_AVAILABLE,
    TIMED_OUT,
    NOT_HELD,
    OVER,
    DONE,
    /** The session ended before the answer came. No node sends this. */
    SESSION_ENDED
  }

  /** Reads a frame with its length, which is checked before anything is allocated. */
  static Frame read(DataInput in) throws IOException {
    int length = Integer.reverseBytes(in.readInt());
    if (length < 0 || length > BYTES_MAX) {
      throw new ProtocolException(
          "the node sent a message that is too long for this client: report this as a bug in"
              + " lockd");
    }
    byte[] payload = new byte[length];
    in.readFully(payload);
    return decode(payload);
  }

  static Frame decode(byte[] payload) throws ProtocolException {
    Decoder in = new Decoder(payload);
    return switch (in.small()) {
      case 0 -> new Welcome(in.number(), in.raw(Config.CELL_BYTES), in.number());
      case 1 -> new Dismissed(true, in.string());
      case 2 -> new Redirect(in.optional(Frame::member));
      case 3 -> opened(in);
      case 4 -> new KeptAlive(in.number(), in.number());
      case 5 -> new SessionEnded(in.number(), in.number() == 1);
      case 6 -> new Reply(in.number(), in.number(), outcome(in));
      case 7 -> new Lost(in.number(), in.number(), in.string());
      case 8 -> new Members(in.number(), in.list(Frame::member));
      case 9 -> answer(in);
      case 11 -> new Pong();
      case 12 -> dismissed(in);
      case 13 -> new OpenRefused(in.nonce(), refusal(in));
      case 14 -> new Reply(in.number(), in.number(), refusal(in));
      default -> new Unknown();
    };
  }

  private static Member member(Decoder in) throws ProtocolException {
    return new Member(in.number(), in.string());
  }

  private static Dismissed dismissed(Decoder in) throws ProtocolException {
    long kind = in.number();
    String text = in.string();
    // Kind 4 is an expired certificate, for which the node's text contains only the date.
    return new Dismissed(
        kind <= 4, kind == 4 ? "the certificate has expired (" + text + ")" : text);
  }

  private static Frame opened(Decoder in) throws ProtocolException {
    byte[] nonce = in.nonce();
    if (in.number() != 0) {
      throw Decoder.malformed();
    }
    return new Opened(nonce, in.number());
  }

  private static Refusal refusal(Decoder in) throws ProtocolException {
    return new Refusal(in.bool(), in.string(), in.small());
  }

  private static Outcome outcome(Decoder in) throws ProtocolException {
    return switch (in.small()) {
      case 0 -> granted(in);
      case 1 -> Plain.QUEUED;
      case 2 -> Plain.NOT_AVAILABLE;
      case 3 -> Plain.TIMED_OUT;
      case 4, 12 -> Plain.OVER;
      case 5, 6, 9 -> Plain.DONE;
      case 7 -> Plain.NOT_HELD;
      default -> throw Decoder.malformed();
    };
  }

  private static Granted granted(Decoder in) throws ProtocolException {
    List<Slot> slots = in.list(item -> new Slot(item.small(), item.number(), item.small()));
    List<String> tickets = in.list(Decoder::string);
    if (slots.isEmpty() || !tickets.stream().allMatch(TICKET.asMatchPredicate())) {
      throw Decoder.malformed();
    }
    return new Granted(slots, tickets);
  }

  private static Frame answer(Decoder in) throws ProtocolException {
    long id = in.number();
    int kind = in.small();
    if (kind == 4) {
      int tag = in.small();
      // The refusal of a query, unlike that of a request, carries no text.
      boolean retry = tag == Refusal.BUSY || tag == Refusal.QUOTA;
      String text =
          retry
              ? "the cell is busy"
              : tag == Refusal.NO_RIGHT ? "the certificate gives no right to it" : "refusal " + tag;
      return new Answer(id, List.of(), false, new Refusal(retry, text, tag));
    } else if (kind == 10) {
      return new Expiring(id, in.bool());
    } else if (kind != 2) {
      throw Decoder.malformed();
    }
    return in.bool() ? holders(id, in) : new Answer(id, List.of(), false, null);
  }

  private static Answer holders(long id, Decoder in) throws ProtocolException {
    in.string(); // lock
    in.optional(mode -> mode.number() == 2 ? mode.number() : 0);
    in.number(); // number of holders
    in.optional(Decoder::number); // session
    in.optional(Decoder::string); // identity
    in.optional(Frame::age);
    in.optional(Decoder::number); // token
    in.number(); // number of waiters
    in.optional(Decoder::number); // time for which the lock stays closed
    return new Answer(id, in.list(Frame::holder), in.bool(), null);
  }

  private static Election.Leader holder(Decoder in) throws ProtocolException {
    in.number(); // session
    in.string(); // identity
    in.string(); // description
    in.list(label -> label.string() + label.string());
    in.optional(Decoder::string); // owner
    in.optional(Frame::age);
    long token = in.number();
    in.number(); // slot
    in.number(); // number of reentries
    in.optional(Decoder::string); // reason of a break
    byte[] value = new byte[0];
    if (in.bool()) {
      in.number(); // version
      value = in.bytes();
    }
    return new Election.Leader(token, new String(value, UTF_8));
  }

  private static boolean age(Decoder in) throws ProtocolException {
    in.number();
    return in.bool();
  }
}
