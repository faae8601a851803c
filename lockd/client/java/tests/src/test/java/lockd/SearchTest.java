package lockd;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.TreeMap;
import java.util.function.UnaryOperator;
import lockd.Search.Route;
import lockd.Search.Step;
import org.junit.jupiter.api.Test;

/** Runs searches under a virtual clock, from the moment when the leader "a" counts as silent. */
class SearchTest {
  private static final Map<String, Long> MEMBERS = new TreeMap<>(Map.of("a", 1L, "b", 2L, "c", 3L));
  private static final Route DIRECT = new Route("a", false, 1);
  private static final long ROUND_TRIP_MS = 80;
  private static final long END_MS = 5000;

  private final List<Call> calls = new ArrayList<>();
  private List<String> configured = List.of("a", "b", "c");
  private UnaryOperator<String> network = address -> address;
  private Set<String> cut = Set.of();
  private Set<String> frozen = Set.of();
  private long mendedAt = Session.NEVER;
  private long closedAt = Session.NEVER;
  private String leader = "a";
  private long now;

  @Test
  void stalledLeaderGetsOneLateHandshakeByEachRoute() {
    frozen = Set.of("a");
    run(DIRECT);
    assertEquals(0, calls.get(0).start);
    assertEquals(List.of(500L, 750L, 1750L), startsAtLeader());
  }

  @Test
  void clientThatIsCutOffFromTheLeaderUsesARelay() {
    cut = Set.of("a");
    assertTrue(run(DIRECT) <= 1250, now + " ms");
  }

  @Test
  void unreachableRelayIsReplacedByAnother() {
    cut = Set.of("a", "b");
    assertTrue(run(new Route("b", true, 1)) <= 1000, now + " ms");
    configured = List.of("b");
    assertTrue(run(new Route("b", true, 1)) <= 1000, now + " ms");
  }

  @Test
  void newLeaderIsGreetedWithoutADelay() {
    frozen = Set.of("a");
    for (String next : List.of("b", "c")) {
      leader = next;
      assertTrue(run(DIRECT) <= 6 * ROUND_TRIP_MS, now + " ms");
    }
  }

  @Test
  void closedConnectionEndsTheGrace() {
    closedAt = 0;
    assertEquals(6 * ROUND_TRIP_MS, run(DIRECT));
  }

  @Test
  void mendedRouteIsNoticedBeforeAPendingAttemptEnds() {
    cut = MEMBERS.keySet();
    mendedAt = 3100;
    assertTrue(run(DIRECT) <= mendedAt + 750, now + " ms");
  }

  @Test
  void attemptsOverlapBehindALoadBalancer() {
    configured = List.of("balancer");
    cut = MEMBERS.keySet();
    frozen = Set.of("a");
    leader = "b";
    var targets = new ArrayList<>(List.of("a", "a", "b"));
    network = address -> address.equals("balancer") ? targets.remove(0) : address;
    assertTrue(run(new Route("balancer", false, 1)) < 2000, now + " ms");
  }

  @Test
  void refusedClientTriesEachNodeAtOnceAndThenOnlyOneNodeASecond() {
    Search search = new Search(0, 1, null, Call::new, (address, failure) -> {});
    search.setAddresses(configured, Map.of());
    for (now = 0; now < END_MS; now++) {
      search.tick(now);
      calls.forEach(call -> search.failed(now, call.attempt, new Link.Rejected("revoked")));
    }
    assertTrue(calls.get(2).start < 250, calls.get(2).start + " ms");
    assertEquals(3 + 4, calls.size());
  }

  private List<Long> startsAtLeader() {
    return calls.stream().filter(it -> it.node.equals(leader)).map(it -> it.start).toList();
  }

  /** Returns the time at which the leader answers, or the end of the run. */
  private long run(Route previous) {
    calls.clear();
    Search search = new Search(0, 1, previous, Call::new, (address, failure) -> {});
    search.setAddresses(configured, MEMBERS);
    long due = 0;
    for (now = 0; now < END_MS; now++) {
      if (now == closedAt) {
        search.disconnected(now);
      }
      for (Call call : List.copyOf(calls)) {
        if (call.answerAt == now && call.node.equals(leader)) {
          return now;
        } else if (call.answerAt == now) {
          search.redirected(now, call.attempt, new Frame.Member(MEMBERS.get(leader), leader));
          due = now;
        }
      }
      due = now >= due ? search.tick(now) : due;
    }
    return now;
  }

  private final class Call implements Search.Greeting {
    private final long start = now;
    private final Search.Attempt attempt;
    private final String node;
    private long answerAt = Session.NEVER;

    Call(Search.Attempt attempt) {
      this.attempt = attempt;
      boolean isRelayed = attempt.step == Step.RELAY;
      node = isRelayed ? leader : network.apply(attempt.address);
      if (wasConnected() && !frozen.contains(node)) {
        answerAt = now + (isRelayed ? 6 : 3) * ROUND_TRIP_MS;
      }
      calls.add(this);
    }

    @Override
    public long silentMillis() {
      return answerAt == Session.NEVER ? now - start : (now - start) % ROUND_TRIP_MS;
    }

    @Override
    public boolean wasConnected() {
      return start >= mendedAt || !cut.contains(attempt.address);
    }

    @Override
    public void cancel() {
      answerAt = Session.NEVER;
    }
  }
}
