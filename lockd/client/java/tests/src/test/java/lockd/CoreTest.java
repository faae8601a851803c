package lockd;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertInstanceOf;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.io.ByteArrayInputStream;
import java.io.DataInputStream;
import java.io.IOException;
import java.net.ProtocolException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.HexFormat;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.Random;
import java.util.concurrent.atomic.AtomicLong;
import java.util.function.Function;
import org.junit.jupiter.api.Test;

/** Tests the parts without I/O that the transcripts do not reach. */
class CoreTest {
  @Test
  void leaseIsTheOneOfTheProtocolPage() {
    assertEquals(8820, LeaseClock.lease(10_000));
  }

  @Test
  void clockCountsASuspendAndIgnoresAStepBack() {
    AtomicLong monotonic = new AtomicLong(-7);
    AtomicLong wall = new AtomicLong(1_000_000);
    LeaseClock clock = new LeaseClock(monotonic::get, wall::get);
    monotonic.addAndGet(100);
    wall.addAndGet(101);
    assertEquals(100, clock.now());
    wall.addAndGet(60_000);
    assertEquals(60_100, clock.now());
    monotonic.addAndGet(100);
    wall.addAndGet(-500_000);
    assertEquals(60_200, clock.now());
  }

  @Test
  void silentNodeIsPingedAndThenSuspected() {
    Silence silence = new Silence(0, 10);
    assertEquals(List.of(1000L, 4000L), List.of(silence.pingDue(true), silence.pingDue(false)));
    silence.sent(50);
    assertEquals(150, silence.pingDue(false));
    silence.pinged(150);
    assertEquals(550, silence.silentAt());
    silence.heard();
    assertTrue(silence.silentAt() >= Session.NEVER);
  }

  @Test
  void requestsBeyondTheWindowAreHeldBack() {
    List<byte[]> sent = new ArrayList<>();
    byte[] nonce = {1};
    Session session =
        new Session(
            nonce,
            new Session.Settings(10_000, 9000, 3000, "", Map.of()),
            sent::add,
            Optional::empty);
    session.connected(0);
    session.receive(1, new Frame.Opened(nonce, 7));
    sent.clear();
    for (int i = 0; i < 1100; i++) {
      session.acquire(2, new Encoder());
    }
    assertEquals(1024, sent.size());
    session.receive(3, new Frame.Reply(7, 1, Frame.Plain.QUEUED));
    assertEquals(1025, sent.size());
  }

  @Test
  void damagedFramesAreDecodedOrRefused() throws IOException {
    List<byte[]> frames = new ArrayList<>();
    for (Path file : TranscriptTest.transcripts()) {
      Files.readAllLines(file).stream()
          .filter(line -> line.matches("at \\d+ receive .*"))
          .forEach(line -> frames.add(HexFormat.of().parseHex(line.split(" ")[3])));
    }
    Random random = new Random(1);
    int refused = 0;
    for (int i = 0; i < 50_000; i++) {
      byte[] whole = frames.get(random.nextInt(frames.size()));
      byte[] frame = Arrays.copyOf(whole, 1 + random.nextInt(whole.length + 8));
      frame[0] = (byte) random.nextInt(16);
      frame[random.nextInt(frame.length)] = (byte) random.nextInt();
      try {
        Frame.decode(frame);
      } catch (ProtocolException _) {
        refused++;
      }
    }
    assertTrue(refused > 0 && refused < 50_000);
  }

  @Test
  void announcedLengthsAllocateNothing() {
    byte[] text = new Encoder().number(1).number(Integer.MAX_VALUE).finish();
    byte[] list = new Encoder().number(8).number(1).number(Integer.MAX_VALUE).finish();
    assertThrows(ProtocolException.class, () -> Frame.decode(text));
    assertThrows(ProtocolException.class, () -> Frame.decode(list));
    for (byte[] length : List.of(new byte[] {1, 0, 1, 0}, new byte[] {-1, -1, -1, -1})) {
      var in = new DataInputStream(new ByteArrayInputStream(length));
      assertThrows(ProtocolException.class, () -> Frame.read(in));
    }
  }

  @Test
  void ticketWithAQuoteIsRefused() throws IOException {
    Function<String, byte[]> reply =
        ticket -> new Encoder().raw(new byte[] {6, 1, 1, 0, 1, 0, 5, 0, 1}).string(ticket).finish();
    assertInstanceOf(Frame.Reply.class, Frame.decode(reply.apply("lk1.a-_")));
    assertThrows(ProtocolException.class, () -> Frame.decode(reply.apply("lk1.'")));
  }
}
