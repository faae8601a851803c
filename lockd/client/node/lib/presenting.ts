/** The presentation of tickets, as far as wrapped pools and `fenced` share it. */

export const NO_GATEWAY =
  'no gateway accepted the ticket, so writes on this connection are not fenced: connect to a ' +
  'current lockd gateway, not to the database itself';

export const PRESENT_IN_POSTGRES = "SELECT set_config('fence.ticket', $1, true) AS passes";

/** A gateway replaces the tickets by an array of passes. A bare server returns them unchanged. */
export function postgresAccepted([row]: readonly unknown[]): boolean {
  return String(Object.values(row ?? {})[0]).startsWith('{');
}
