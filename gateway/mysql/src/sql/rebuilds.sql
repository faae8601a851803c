-- Tells a rebuild of the marks' table, as by OPTIMIZE TABLE, from its replacement by a dump. Both
-- change the table's creation time and ID, and can leave the same rows. But a rebuild keeps the
-- table's triggers and fires none. So the row with the empty lock name has a stamp as its token: a
-- trigger's creation time, negated so that it is no mark.
--
--   event                         the trigger                   the stamp
--   OPTIMIZE, ALTER .. FORCE      stays                         matches
--   TRUNCATE                      stays                         is gone
--   a dump with table definitions is newer, or missing          does not match
--   a dump of only the rows       erases the stamp on insert    does not match
--
-- The stamp only lets registrations stay. The marks are doubted after a rebuild too: see eras.sql.

drop trigger if exists fence.hw_stamp
//
create definer = fence_owner@localhost trigger fence.hw_stamp before insert on fence.hw
  for each row set new.token = greatest(new.token, 0)
//

-- Returns the stamp for the present table of marks, or 0 if its trigger is missing. Callers set the
-- time zone to UTC.
create or replace definer = fence_owner@localhost function fence.stamp() returns bigint
  reads sql data sql security definer
begin
  declare v_created datetime(2);
  select max(g.created) into v_created from information_schema.triggers g
   where g.event_object_schema = 'fence' and g.event_object_table = 'hw'
     and g.trigger_name = 'hw_stamp';
  return coalesce(-100 * unix_timestamp(v_created), 0);
end
//

-- Like fence.whole, but also accepts a table of marks that was rebuilt during the current era.
-- Returns NULL while fence.era is an earlier version's MEMORY table, which has no transactions.
create or replace definer = fence_owner@localhost function fence.stamped() returns int
  reads sql data sql security definer
begin
  declare v_one, found int;
  declare v_stamp bigint;
  declare exit handler for 1146 return null;
  select max(b.one), max(h.token) into v_one, v_stamp
    from fence.boot b, fence.era e, fence.hw h, fence.held d
   where b.one = (select max(l.one) from fence.boot l) and b.server = fence.here()
     and e.one = (select max(l.one) from fence.era l) and e.boot = b.nonce
     and h.lck = '' and h.seen_era = e.era and d.connection = 0 and d.lck = '';
  select count(*) into found from information_schema.tables t
   where t.table_schema = 'fence' and t.table_name = 'era' and t.engine = 'InnoDB';
  return if(found > 0 and v_stamp < 0 and v_stamp = fence.stamp(), v_one, null);
end
//
