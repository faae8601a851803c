package lockd;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.io.IOException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.HashMap;
import java.util.HexFormat;
import java.util.List;
import java.util.Locale;
import java.util.Map;
import java.util.Optional;
import java.util.stream.Stream;
import lockd.Frame.Plain;
import lockd.LockLostException.Reason;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.MethodSource;

/** Replays the conformance transcripts, whose format is in lockd/PROTOCOL.md. */
class TranscriptTest {
  private static final HexFormat HEX = HexFormat.of();

  private final List<String> sent = new ArrayList<>();
  private final List<String> events = new ArrayList<>();
  private final Map<String, Session.Call> calls = new HashMap<>();
  private Session session;

  static List<Path> transcripts() throws IOException {
    try (Stream<Path> files =
        Files.list(Programs.REPOSITORY.resolve("lockd/session/transcripts"))) {
      return files.filter(file -> file.toString().endsWith(".txt")).sorted().toList();
    }
  }

  @ParameterizedTest
  @MethodSource("transcripts")
  void sessionBehavesLikeTheRustCore(Path file) throws IOException {
    List<String> expected = new ArrayList<>();
    String step = null;
    for (String line : Files.readAllLines(file)) {
      String[] words = line.split(" ");
      if (words[0].equals("session")) {
        long[] times = Arrays.stream(words, 2, 5).mapToLong(Long::parseLong).toArray();
        var settings = new Session.Settings(times[0], times[1], times[2], words[5], Map.of());
        session =
            new Session(
                HEX.parseHex(words[1]),
                settings,
                it -> sent.add("send " + HEX.formatHex(it)),
                Optional::empty);
      } else if (words[0].equals("at")) {
        step = file.getFileName() + ": " + line;
        perform(Long.parseLong(words[1]), Arrays.copyOfRange(words, 2, words.length));
      } else if (words[0].equals("deadline")) {
        assertEquals(expected.stream().filter(it -> it.startsWith("send ")).toList(), sent, step);
        assertEquals(
            expected.stream().filter(it -> !it.startsWith("send ")).toList(), events, step);
        long deadline = session.deadline();
        assertEquals(words[1], deadline == Session.NEVER ? "none" : "" + deadline, step);
        List.of(expected, sent, events).forEach(List::clear);
      } else if (!line.isEmpty() && !line.startsWith("#")) {
        expected.add(line);
      }
    }
    assertTrue(step != null && expected.isEmpty());
  }

  private void perform(long now, String[] input) throws IOException {
    boolean wasAlive = session.end() == null;
    switch (input[0]) {
      case "connected" -> session.connected(now);
      case "disconnected" -> session.disconnected(now);
      case "tick" -> session.tick(now);
      case "receive" -> session.receive(now, Frame.decode(HEX.parseHex(input[1])));
      case "acquire" -> acquire(now, input);
      case "cancel" -> session.cancel(now, calls.get(input[1]));
      case "release" ->
          session
              .release(now, calls.get(input[1]))
              .outcome
              .thenAccept(outcome -> report(input[1], outcome));
      case "close" -> session.close(now);
      default -> throw new AssertionError("unknown input " + input[0]);
    }
    if (wasAlive && session.end() != null) {
      Reason reason = session.end().reason();
      var words =
          Map.of(
              Reason.LEASE_RAN_OUT,
              "lease",
              Reason.SESSION_ENDED,
              "cell",
              Reason.CLIENT_CLOSED,
              "closed");
      events.add("ended " + (session.refusal() == null ? words.get(reason) : "refused"));
    }
  }

  private void acquire(long now, String[] input) {
    String id = input[1];
    var each = Arrays.stream(input, 5, input.length).map(TranscriptTest::want).toList();
    Wants wants = new Wants(Wants.Kind.valueOf(input[2].toUpperCase(Locale.ROOT)), each);
    long wait =
        switch (input[3]) {
          case "try" -> 0;
          case "forever" -> Session.NEVER;
          default -> Long.parseLong(input[3]);
        };
    Encoder fields = wants.encode(wait).bool(input[4].equals("ticket"));
    Session.Call call = session.acquire(now, fields.bool(false).bool(false).number(0).number(0));
    calls.put(id, call);
    call.outcome.thenAccept(outcome -> report(id, outcome));
    call.loss.thenAccept(loss -> {
      if (loss.reason() == Reason.BROKEN) {
        events.add("broken " + id);
      }
    });
  }

  private void report(String id, Frame.Outcome outcome) {
    if (outcome instanceof Frame.Granted granted) {
      StringBuilder event = new StringBuilder("granted " + id);
      for (int i = 0; i < granted.slots().size(); i++) {
        Frame.Slot slot = granted.slots().get(i);
        String ticket = granted.tickets().isEmpty() ? "-" : granted.tickets().get(i);
        event.append(" %d:%d:%d:%s".formatted(slot.want(), slot.token(), slot.number(), ticket));
      }
      events.add(event.toString());
    } else if (outcome instanceof Frame.Refusal refusal) {
      events.add("denied " + id + " refused:" + refusal.tag());
    } else if (outcome == Plain.DONE || outcome == Plain.NOT_HELD) {
      events.add((outcome == Plain.DONE ? "released " : "not-held ") + id);
    } else if (outcome != Plain.SESSION_ENDED) {
      events.add(
          "denied " + id + " " + outcome.toString().toLowerCase(Locale.ROOT).replace('_', '-'));
    }
  }

  private static Wants.Want want(String word) {
    String name = word.substring(0, word.lastIndexOf(':'));
    String mode = word.substring(name.length() + 1);
    return switch (mode) {
      case "exclusive" -> new Wants.Want(name, Wants.Mode.EXCLUSIVE, 0);
      case "shared" -> new Wants.Want(name, Wants.Mode.SHARED, 0);
      default -> new Wants.Want(name, Wants.Mode.PERMIT, Integer.parseInt(mode));
    };
  }
}
