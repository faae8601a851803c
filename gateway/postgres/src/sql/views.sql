-- The views with which a trigger accepts a writer that has exactly one ticket, in one query:
--   by_session  the current lock of the writer's session
--   by_setting  the lock of the pass in fence.ticket, for a ticket that lasts one transaction
--   by_portal   the lock of the pass that a gateway in transaction mode has named
-- fence.carried explains passes, and handles all other cases. Replacing a view would wait for all
-- writers, so a changed one needs a new name. "is not true" keeps that column out of the index
-- condition, with which PostgreSQL 18 would use a slower skip scan.
--
-- This file comes last, because the views name a column that an upgrade adds late.
do $lockd$ begin
  if to_regclass('fence.by_session') is null then
    create view fence.by_session as
      select s.lock, s.number from fence.session s
       where s.pid = pg_backend_pid() and s.alone and s.stale is not true and s.home = s.tableoid
         and fence.is_own(s.port, s.addr, s.started) and not fence.observes();
    alter view fence.by_session owner to fence_owner;
  end if;
  if to_regclass('fence.by_setting') is null then
    create view fence.by_setting as
      select e.lock, e.key from fence.epoch e
       where e.pass = case substr(current_setting('fence.ticket', true), 38, 1)
               when '}' then substr(current_setting('fence.ticket', true), 2, 36)::uuid end
         and not e.closing and e.home = e.tableoid and not fence.observes()
         and (select b.database from fence.boot b)
           = (select d.oid from pg_database d where d.datname = current_database());
    alter view fence.by_setting owner to fence_owner;
  end if;
  if to_regclass('fence.by_portal') is null then
    create view fence.by_portal as
      select e.lock, e.key from fence.epoch e
       where e.pass = (select case count(*) when 1 then min(substr(c.name, 15))::uuid end
               from pg_cursor() c where starts_with(c.name, 'fence.pass'))
         and not e.closing and e.home = e.tableoid and not fence.observes()
         and (select b.database from fence.boot b)
           = (select d.oid from pg_database d where d.datname = current_database());
    alter view fence.by_portal owner to fence_owner;
  end if;
  -- The passes that fence_api.pin accepts. A clean restart keeps unlogged tables, and a template
  -- copies them, while another server or database may have admitted newer holders.
  if to_regclass('fence.pinnable') is null then
    create view fence.pinnable as
      select e.pass from fence.epoch e
       where not e.closing and e.home = e.tableoid
         and (select b.database from fence.boot b where b.started = pg_postmaster_start_time())
           = (select d.oid from pg_database d where d.datname = current_database());
    alter view fence.pinnable owner to fence_owner;
  end if;
  if not exists (select from pg_trigger g
    where g.tgrelid = 'fence.epoch'::regclass and g.tgname = 'keep_pinned' and g.tgenabled = 'A')
  then
    create or replace trigger keep_pinned before delete on fence.epoch
      for each row execute function fence_api.keep_pinned();
    alter table fence.epoch enable always trigger keep_pinned;
  end if;
  if not exists (select from pg_trigger g where g.tgrelid = 'fence.epoch'::regclass
    and g.tgname = 'keep_all_pinned' and g.tgenabled = 'A')
  then
    create or replace trigger keep_all_pinned before truncate on fence.epoch
      execute function fence_api.keep_pinned();
    alter table fence.epoch enable always trigger keep_all_pinned;
  end if;
end $lockd$;
