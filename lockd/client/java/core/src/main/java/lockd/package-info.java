/**
 * A client of lockd, a distributed lock with fencing tokens. Start with {@link lockd.Lockd}.
 *
 * <p>A lock alone cannot stop a holder that was paused and has lost it. lockd's gateway can: once a
 * newer holder has presented its ticket, the database refuses the older holder's writes on a {@link
 * lockd.FencedDataSource}. By default, the gateway passes writes without a ticket unfenced.
 */
package lockd;
