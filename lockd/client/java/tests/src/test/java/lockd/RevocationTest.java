package lockd;

import static lockd.LocksTest.assertFails;
import static lockd.Programs.spawn;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.io.ByteArrayInputStream;
import java.io.DataInputStream;
import java.nio.ByteBuffer;
import java.nio.ByteOrder;
import java.nio.file.Path;
import java.time.Duration;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Future;
import lockd.LockLostException.Reason;
import lockd.LockdException.Code;
import org.junit.jupiter.api.Test;

class RevocationTest {
  @Test
  void holderAndWaiterAreToldOfTheirRevocation() throws Exception {
    try (Cell cell = new Cell();
        Lockd other = cell.connect()) {
      // A stall can end the lease before the nodes refuse the client. Such a round proves nothing,
      // so it is repeated with a longer TTL.
      Duration ttl = Duration.ofSeconds(4);
      while (!checkRevocation(cell, other, ttl)) {
        ttl = ttl.multipliedBy(2);
      }
    }
  }

  @Test
  void revocationIsARefusalAlthoughANodeIsDown() throws Exception {
    try (Cell cell = new Cell()) {
      cell.nodes.get(0).close();
      cell.revoke("client");
      Lockd.Builder builder = cell.builder();
      long[] seconds = {0};
      Programs.until(() -> {
        try {
          builder.timeout(Duration.ofSeconds(++seconds[0])).connect().close();
          return false;
        } catch (LockdException e) {
          return e.code() == Code.REFUSED && e.getMessage().contains("revoked");
        }
      });
    }
  }

  @Test
  void dismissalForAnExpiredCertificateNamesTheExpiry() throws Exception {
    byte[] payload = new Encoder().number(12).number(4).string("on 2026-01-01").finish();
    ByteBuffer frame = ByteBuffer.allocate(4 + payload.length).order(ByteOrder.LITTLE_ENDIAN);
    frame.putInt(payload.length).put(payload);
    assertEquals(
        new Frame.Dismissed(true, "the certificate has expired (on 2026-01-01)"),
        Frame.read(new DataInputStream(new ByteArrayInputStream(frame.array()))));
  }

  /** Revokes a new client. Returns false if its lease ran out before the nodes refused it. */
  private static boolean checkRevocation(Cell cell, Lockd other, Duration ttl) throws Exception {
    String name = "shop-" + ttl.toSeconds();
    Programs.run(Programs.program("lockd"), "client", "add", cell.directory, name);
    Path config = cell.directory.resolve(name + "/client.toml");
    other.exclusive(name + "/busy").acquire();
    try (Lockd client = cell.builder().config(config).ttl(ttl).connect()) {
      CompletableFuture<LockLostException> loss = new CompletableFuture<>();
      Guard guard = client.exclusive(name).acquire().onLost(loss::complete);
      Future<LockdException> waiter =
          spawn(() ->
              assertFails(Code.REFUSED, "revoked", client.exclusive(name + "/busy")::acquire));
      cell.awaitWaiter(name + "/busy");

      cell.revoke(name);
      Programs.until(() -> isRefused(client, name));
      assertEquals(ConnectionState.REFUSED, client.state());
      boolean wasHeld = guard.isHeld();
      waiter.get();
      assertEquals(Code.LOCK_LOST, loss.get().code());
      if (wasHeld) {
        assertEquals(Reason.LEASE_RAN_OUT, loss.get().reason());
        assertTrue(loss.get().getMessage().contains("revoked"), loss.get().getMessage());
        assertEquals(
            loss.get().getMessage(),
            assertThrows(LockLostException.class, guard::close).getMessage());
      }
      return wasHeld;
    }
  }

  private static boolean isRefused(Lockd client, String name) throws Exception {
    try {
      client.election(name).leader();
      return false;
    } catch (LockdException e) {
      return e.code() == Code.REFUSED;
    }
  }
}
