-- Moves the two tables that versions 2 and 3 kept in memory to InnoDB. Triggers of those versions
-- rely on a restart emptying fence.boot, so this waits until none is left. A restarted replica has
-- lost the rows, so numbering continues at a value that is new to all servers.
drop procedure if exists fence.upgrade
//
create procedure fence.upgrade() modifies sql data sql security invoker
work: begin
  declare found int;
  declare waiting text;
  if not exists (select 1 from information_schema.tables t
      where t.table_schema = 'fence' and t.engine = 'MEMORY') then
    leave work;
  end if;
  select group_concat(distinct g.event_object_schema, '.', g.event_object_table separator ', ')
    into waiting from information_schema.triggers g
   where g.definer = 'fence_owner@localhost' and g.action_statement like '%fence.boot%';
  if waiting is not null then
    select concat('the fence keeps its MEMORY tables until `gateway install` has also renewed the ',
      'guards of ', waiting) as note;
    leave work;
  end if;
  alter table fence.boot engine = InnoDB;
  set transaction isolation level read committed;
  start transaction;
  select count(*) into found from fence.floor f where f.one = 1 for update;
  select coalesce(max(b.one), 0) into found from fence.boot b;
  if found < 1000000 then
    insert into fence.boot (one, nonce, server, era, horizon, marks, started)
      select 1000000, b.nonce, b.server, b.era, b.horizon, b.marks, b.started
        from fence.boot b where b.one = found
      union all select 1000000, 0, '', 0, 0, null, 0 from dual where found = 0;
  end if;
  commit;
  alter table fence.era engine = InnoDB, auto_increment = 1000000;
end
//
call fence.upgrade()
//
drop procedure fence.upgrade
//
