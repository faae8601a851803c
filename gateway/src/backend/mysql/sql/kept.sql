-- Registrations that a gateway of 0.3.0 keeps after their transaction, for the next one with the
-- same tickets. To triggers and admissions they are ordinary registrations.

-- Whether a gateway may keep the registration with this sequence number. Such numbers are odd and
-- above 2^62; gateways that keep nothing count from 1. A column for this flag would need an ALTER
-- TABLE that waits for all writers.
create or replace definer = fence_owner@localhost function fence.is_keepable(p_number bigint)
  returns boolean deterministic no sql sql security definer
  return p_number > 1 << 62 and p_number % 2 = 1
//

-- Returns the positions, counted from 1, of the registrations for which a new admission would
-- succeed and change nothing. `requests` is a JSON array of [connection, boot, number of tickets].
-- One statement, which locks and writes nothing. The marks are compared too, because a successor
-- raises them before it waits for older writers.
create or replace definer = fence_owner@localhost procedure fence.check_kept(requests text)
  reads sql data sql security definer
  select r.place
    from json_table(requests, '$[*]' columns (place for ordinality,
      connection bigint unsigned path '$[0]', boot bigint path '$[1]', tickets int path '$[2]')) r
    straight_join fence.session s force index (primary) on s.connection = r.connection
    straight_join fence.held d force index (primary) on d.connection = r.connection
    straight_join fence.hw h force index (primary) on h.lck = d.lck
   where s.boot = r.boot and not s.stale and h.token = d.token
     and s.server = concat(@@hostname, ':', @@port, '/', @@global.server_id)
     and s.boot = (select b.nonce from fence.boot b order by b.one desc limit 1)
     and h.seen_era = (select e.era from fence.era e order by e.one desc limit 1)
     and d.token >= (select f.floor from fence.floor f where f.one = 1)
     and concat(@@global.read_only) in ('0', 'OFF')
   group by r.place, r.tickets having count(*) = r.tickets
//
