package lockd;

import java.util.Optional;

/** A leader election: the holder of the lock of this name leads, and publishes a value. */
public final class Election {
  /**
   * The leader of an election.
   *
   * @param token the fencing token of its term, which is higher than that of every earlier leader
   * @param value the value that it has published, such as its address
   */
  public record Leader(long token, String value) {}

  private final Lockd client;
  private final String name;

  Election(Lockd client, String name) {
    this.client = client;
    this.name = Wants.checkName(name);
  }

  /**
   * Waits until the caller leads. The term lasts until the guard is closed or its lock is lost. A
   * task that inherits this lock is refused after the term, as if the lock had been lent to it. A
   * leader that was paused can run beside its successor for a moment, so fence its writes.
   */
  public Guard campaign(String value) throws InterruptedException {
    Guard term = client.exclusive(name).withMetadata(value).acquire();
    term.isLeader = true;
    return term;
  }

  /** Asks the cell for the leader, which was not deposed before this call began. */
  public Optional<Leader> leader() throws InterruptedException {
    return client.engine.query(name, 0, 1).holders().stream().findFirst();
  }
}
