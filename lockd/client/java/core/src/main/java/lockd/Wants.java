package lockd;

import static java.nio.charset.StandardCharsets.UTF_8;

import java.util.List;
import java.util.stream.Collectors;

/** The locks that an acquisition asks for. */
record Wants(Kind kind, List<Want> each) {
  private static final int WANTS_MAX = 64;
  private static final int NAME_BYTES_MAX = 256;

  /** The alternatives, in the order of their tags in the protocol. */
  enum Kind {
    ONE,
    ALL,
    ANY
  }

  /** The modes, in the order of their tags in the protocol. */
  enum Mode {
    EXCLUSIVE,
    SHARED,
    PERMIT
  }

  record Want(String name, Mode mode, int permits) {
    Want {
      checkName(name);
    }
  }

  Wants {
    if (each.isEmpty() || each.size() > WANTS_MAX) {
      throw new IllegalArgumentException(
          "one call must name between 1 and " + WANTS_MAX + " locks");
    }
  }

  /** Checks a lock's name here, because a node closes the connection on an invalid one. */
  static String checkName(String name) {
    if (!isName(name)) {
      throw new IllegalArgumentException(
          "a lock's name must have 1 to 256 bytes of UTF-8, without control characters");
    }
    return name;
  }

  static boolean isName(String name) {
    byte[] bytes = name.getBytes(UTF_8);
    return !name.isEmpty()
        && bytes.length <= NAME_BYTES_MAX
        && name.chars().noneMatch(Character::isISOControl)
        && name.equals(new String(bytes, UTF_8));
  }

  boolean isSemaphore(String name) {
    return each.stream().anyMatch(want -> want.name.equals(name) && want.mode == Mode.PERMIT);
  }

  /** Encodes these locks and the wait: 0 for a try, milliseconds, or {@link Session#NEVER}. */
  Encoder encode(long wait) {
    Encoder out = new Encoder().number(kind.ordinal());
    if (kind != Kind.ONE) {
      out.number(each.size());
    }
    for (Want want : each) {
      out.string(want.name()).number(want.mode().ordinal());
      if (want.mode() == Mode.PERMIT) {
        out.number(want.permits());
      }
    }
    return wait == 0
        ? out.number(0)
        : wait == Session.NEVER ? out.number(2) : out.number(1).number(wait);
  }

  @Override
  public String toString() {
    return each.stream()
        .map(Want::name)
        .collect(Collectors.joining(kind == Kind.ANY ? " or " : ", "));
  }
}
