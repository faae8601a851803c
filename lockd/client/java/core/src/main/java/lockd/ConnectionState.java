package lockd;

/** The state of a client's connection to its cell, for health checks. */
public enum ConnectionState {
  /** The client is connected to the leader. */
  CONNECTED,
  /**
   * The client is searching for the leader. Its locks stay held until their lease runs out. This is
   * the state for a moment at each change or pause of the leader.
   */
  CONNECTING,
  /** The nodes refuse this client, for example because its certificate is revoked or expired. */
  REFUSED,
  /** The client is closed. */
  CLOSED
}
