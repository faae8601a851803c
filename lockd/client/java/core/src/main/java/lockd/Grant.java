package lockd;

import java.util.stream.Collectors;
import java.util.stream.Stream;

/**
 * One granted lock.
 *
 * @param name the name of the lock
 * @param shared whether other readers may hold the lock too; a gateway refuses such a ticket
 * @param token the fencing token, which is higher than that of every earlier grant of the cell
 * @param slot the number of a semaphore's permit, counted from 0; 0 for other locks
 * @param ticket the name and token, signed by the cell; it permits writes, so do not log it
 */
public record Grant(String name, boolean shared, long token, int slot, String ticket) {
  /** Joins the tickets that a gateway accepts. */
  static String tickets(Stream<Grant> grants) {
    return grants
        .filter(grant -> !grant.shared)
        .map(Grant::ticket)
        .collect(Collectors.joining(" "));
  }

  /** Returns whether a later grant can take this one's place: a shared one has no ticket. */
  boolean yieldsTo(Grant next) {
    return name.equals(next.name) && (shared || !next.shared);
  }

  /** Leaves out the ticket. */
  @Override
  public String toString() {
    return name + " (token " + token + ")";
  }
}
