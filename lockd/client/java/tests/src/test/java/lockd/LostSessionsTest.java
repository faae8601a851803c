package lockd;

import static lockd.Programs.until;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.sql.Connection;
import java.time.Duration;
import java.util.ArrayList;
import java.util.HexFormat;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import org.junit.jupiter.api.Test;

class LostSessionsTest {
  /** The cell expires no session by itself during a test. */
  private static final Duration TTL = Duration.ofHours(1);

  private final List<String> sent = new ArrayList<>();
  private final LostSessions lost =
      new LostSessions(10_000, () -> sent.size() + 1, it -> sent.add(HexFormat.of().formatHex(it)));

  @Test
  void sessionEndsWithItsLastGuard() throws Exception {
    try (Lockd client = connect()) {
      Guard first = client.exclusive("lost/first").acquire();
      Guard last = client.exclusive("lost/last").acquire();
      endLease(client);
      assertThrows(LockLostException.class, first::close);
      assertFalse(isFree(client, "lost/first"));
      assertThrows(LockLostException.class, last::close);
      until(() -> isFree(client, "lost/first"));
    }
  }

  @Test
  void openTransactionKeepsTheSession() throws Exception {
    try (Lockd client = connect();
        FencedDataSource fenced = client.fence(Database.POSTGRESQL.pool(1));
        Connection db = fenced.getConnection()) {
      db.setAutoCommit(false);
      Guard guard = client.exclusive("lost/pinned").acquire();
      db.createStatement().execute("select 1");
      endLease(client);
      assertThrows(LockLostException.class, guard::close);
      assertFalse(isFree(client, "lost/pinned"));
      db.rollback();
      until(() -> isFree(client, "lost/pinned"));
    }
  }

  @Test
  void delayAfterExpiryStillApplies() throws Exception {
    try (Lockd client = connect()) {
      Guard plain = client.exclusive("lost/plain").acquire();
      Guard delayed =
          client.exclusive("lost/delayed").withDelayAfterExpiry(Duration.ofMinutes(1)).acquire();
      endLease(client);
      plain.discard();
      delayed.discard();
      until(() -> isFree(client, "lost/plain"));
      assertFalse(isFree(client, "lost/delayed"));
    }
  }

  @Test
  void recordOfLockAtLeastForOutlivesTheSession() throws Exception {
    try (Lockd client = connect()) {
      TimedLock job = TimedLock.tryAcquire(client, "lost/job", TTL, TTL).orElseThrow();
      endLease(client);
      assertFalse(isFree(client, "lost/job"));
      job.unlock();
      until(() -> isFree(client, "lost/job"));
      assertTrue(TimedLock.tryAcquire(client, "lost/job", TTL, TTL).isEmpty());
    }
  }

  @Test
  void closingTheClientLeavesASessionThatIsInUse() throws Exception {
    try (Lockd other = connect()) {
      try (Lockd client = connect()) {
        client.exclusive("lost/running").keptAtClose().acquire();
        endLease(client);
      }
      assertFalse(isFree(other, "lost/running"));
    }
  }

  @Test
  void queryIsRepeatedUntilTheSessionHasEnded() throws Exception {
    lost.check(0, lostSession());
    lost.connected(1);
    lost.receive(2, Frame.decode(HexFormat.of().parseHex("09020a0000")));
    lost.tick(lost.due());
    lost.receive(100, refusal(3, true));
    lost.tick(lost.due());
    lost.receive(300, Frame.decode(HexFormat.of().parseHex("09040a0100")));
    lost.connected(400);
    assertEquals(List.of("04010b0700", "04020b0700", "04030b0700", "04040b0700"), sent);
  }

  @Test
  void lastingRefusalEndsTheQueries() {
    LostSessions.Usage usage = lostSession();
    lost.check(0, usage);
    lost.receive(1, refusal(1, false));
    lost.check(2, usage);
    lost.connected(3);
    assertEquals(1, sent.size());
  }

  @Test
  void queriesEndAfterOneTtlOfConnection() {
    lost.check(0, lostSession());
    lost.setAnswering(50_000, true);
    lost.setAnswering(59_000, false);
    lost.connected(90_000);
    assertEquals(2, sent.size());
    lost.setAnswering(90_000, true);
    lost.connected(91_000);
    assertEquals(2, sent.size());
  }

  private static Frame refusal(long query, boolean retry) {
    return new Frame.Answer(query, List.of(), false, new Frame.Refusal(retry, "", 0));
  }

  private static LostSessions.Usage lostSession() {
    byte[] nonce = {1};
    var settings = new Session.Settings(10_000, 9000, 3000, "", Map.of());
    Session session = new Session(nonce, settings, frame -> {}, Optional::empty);
    session.connected(-9000);
    session.receive(-9000, new Frame.Opened(nonce, 7));
    session.tick(0);
    return new LostSessions.Usage(session);
  }

  private static Lockd connect() throws Exception {
    return Cell.shared().builder().ttl(TTL).connect();
  }

  /** Ends the lease while the cell keeps the session, which is the state after an outage. */
  private static void endLease(Lockd client) {
    client.engine.run(now -> client.engine.session(now).tick(now + TTL.toMillis()));
  }

  /** Asks from a new thread, which has no transaction that could reenter the lock. */
  private static boolean isFree(Lockd client, String lock) throws Exception {
    Optional<Guard> guard = Programs.spawn(client.exclusive(lock)::tryAcquire).get();
    guard.ifPresent(Guard::close);
    return guard.isPresent();
  }
}
