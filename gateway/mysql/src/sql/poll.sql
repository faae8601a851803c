-- The poll with which gateways learn of successors. It needs every registration in fence.listed, so
-- it is installed after the procedures that register, and after earlier registrations are listed.
drop procedure if exists fence.upgrade
//
create procedure fence.upgrade() modifies sql data sql security invoker
begin
  declare v bigint unsigned;
  declare last_place int;
  declare no_more boolean default false;
  declare registered cursor for select distinct h.connection from fence.held h where h.lck <> '';
  declare continue handler for not found set no_more = true;
  open registered;
  each_one: loop
    fetch registered into v;
    if no_more then leave each_one; end if;
    set transaction isolation level read committed;
    start transaction;
    call fence.complete_list(v, last_place);
    commit;
  end loop;
  close registered;
end
//
call fence.upgrade()
//
drop procedure fence.upgrade
//

-- Lists the tickets that a new admission would not simply confirm, with their position in
-- `requests`, a JSON array of [connection, boot]. The lock is NULL if the registration is lost.
-- Gateways poll this: it is one statement, which locks and writes nothing. It does not read
-- fence.session, which in MySQL would wait for LOCK TABLES on a guarded table.
create or replace definer = fence_owner@localhost procedure fence.overtaken(requests mediumtext)
  reads sql data sql security definer
  select r.position, d.lck, d.token, h.token
    from json_table(requests, '$[*]' columns (position for ordinality,
      connection bigint unsigned path '$[0]', boot bigint path '$[1]')) r
    left join (fence.listed l force index (primary)
      straight_join fence.held d force index (primary)
        on d.connection = l.connection and d.lck = l.lck) on l.connection = r.connection
    left join fence.hw h force index (primary) on h.lck = d.lck
   where (h.token = d.token
     and r.boot = (select b.nonce from fence.boot b order by b.one desc limit 1)
     and h.seen_era = (select e.era from fence.era e order by e.one desc limit 1)
     and d.token >= (select f.floor from fence.floor f where f.one = 1)
     and concat(@@global.read_only) in ('0', 'OFF')) is not true
//
