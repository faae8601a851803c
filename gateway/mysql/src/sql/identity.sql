-- The routines that identify a server's current run and a connection, and small helpers. In all
-- files a routine is defined after the routines that it calls, because gateways keep calling during
-- an upgrade.
--
-- Routines read tables with SELECT .. INTO, and have no subquery in RETURN, IF or WHILE. After
-- FLUSH TABLES, MySQL 8.0 can fail on such a subquery, or evaluate it with an earlier call's values.

-- Returns a random 60-bit number that is not 0.
create or replace definer = fence_owner@localhost function fence.fresh() returns bigint
  not deterministic no sql sql security definer
  return 1 + cast(conv(left(sha2(concat(uuid(), rand(), now(6), connection_id()), 256), 15), 16, 10)
    as unsigned)
//

-- Returns the value at a position of a delimited list, counted from 1.
create or replace definer = fence_owner@localhost function fence.nth(
    list varbinary(16500), at int, separated_by varbinary(1)) returns varbinary(16500)
  deterministic no sql sql security definer
  return substring_index(substring_index(list, separated_by, at), separated_by, -1)
//
-- Returns the token at a position of a comma-separated list, as an integer: a comparison with text
-- would round it.
create or replace definer = fence_owner@localhost function fence.nth_token(
    list varbinary(16500), at int) returns bigint
  deterministic no sql sql security definer
  return cast(fence.nth(list, at, ',') as signed)
//

-- Returns the key of the row in fence.boot for the server's current run. Valid once fence.identify
-- has run on this connection.
create or replace definer = fence_owner@localhost function fence.latest() returns int
  reads sql data sql security definer
begin
  declare v_one int;
  select max(b.one) into v_one from fence.boot b;
  return v_one;
end
//

-- Returns the creation time of the table of marks, in the session's time zone, which callers set to
-- UTC.
create or replace definer = fence_owner@localhost function fence.made() returns datetime
  reads sql data sql security definer
begin
  declare v_made datetime;
  select max(t.create_time) into v_made from information_schema.tables t
   where t.table_schema = 'fence' and t.table_name = 'hw';
  return v_made;
end
//

-- Returns the key of the current row of fence.boot, or NULL if there is none or marks may have been
-- lost since its era began. A changed creation time shows that the marks table was replaced. In
-- MariaDB a hard link to the table's file changes that time too, so there the InnoDB table id then
-- decides. Looking up the id scans all tables, so it is not done on every call. The era is compared
-- within one statement, because a sweep may change it.
create or replace definer = fence_owner@localhost function fence.whole() returns int
  reads sql data sql security definer
begin
  declare v_one, found int;
  declare v_nonce, v_era_row bigint;
  declare v_marks datetime;
  declare exit handler for 1146 return null;
  select b.one, b.nonce, b.marks into v_one, v_nonce, v_marks
    from fence.boot b
   where b.one = (select max(l.one) from fence.boot l) and b.server = fence.here();
  select e.one into v_era_row from fence.era e where e.boot = v_nonce order by e.one desc limit 1;
  if v_era_row is null then
    return v_one;
  elseif v_marks = fence.made() then
    select count(*) into found from fence.hw h join fence.held d on d.connection = 0
      join fence.era e on e.boot = v_nonce and e.one >= v_era_row and e.era = h.seen_era
     where h.lck = '';
  else
    /*M! select count(*) into found from fence.hw h join fence.held d on d.connection = 0
      join information_schema.innodb_sys_tables t on t.name = 'fence/hw' and t.table_id = h.drained
      join fence.era e on e.boot = v_nonce and e.one >= v_era_row and e.era = h.seen_era
     where h.lck = '' */ /*!80000 set found = 0 */;
  end if;
  return if(found > 0, v_one, null);
end
//

-- Returns the privileges with which an account, or a role granted to it, could disable the fence:
-- certain global ones, and any on the fence's schema. Returns NULL if there are none. CREATE
-- TEMPORARY TABLES counts, because a writer's temporary table would shadow the fence's in a
-- trigger. A role's privileges are not named.
create or replace definer = fence_owner@localhost function fence.excess(account varchar(128))
  returns varchar(2000) reads sql data sql security definer
begin
  declare v_rights varchar(2000);
  -- MySQL grants the mandatory roles to every account, and lists them in no table.
  /*!80000 declare mandatory text default if(@@global.mandatory_roles = '', null,
    regexp_replace(@@global.mandatory_roles, '[`''"[:space:]]|@[^,]*', '')); */
  with recursive granted (name, is_role) as (
      select cast(account as char(128) character set utf8mb4) collate utf8mb4_bin, false
      /*M! union select 'PUBLIC', true
      union select m.role, true from mysql.roles_mapping m join granted g on m.user = g.name */
      /*!80000 union select u.user, true from mysql.user u
        where mandatory is not null and find_in_set(replace(u.user, ' ', ''), mandatory)
      union select e.from_user, true from mysql.role_edges e
        join granted g on e.to_user = g.name */)
    select min(case
      when exists (select 1 from mysql.db d where d.user = g.name
          and (d.db = 'fence' or 'fence' like d.db and 'Y' in (
            d.create_tmp_table_priv, d.insert_priv, d.update_priv, d.delete_priv, d.drop_priv,
            d.alter_priv, d.trigger_priv, d.execute_priv, d.alter_routine_priv)))
        or exists (select 1 from mysql.tables_priv t where t.user = g.name and t.db = 'fence')
        or exists (select 1 from mysql.procs_priv r where r.user = g.name and r.db = 'fence')
        then 'rights on the schema fence'
      -- The view mysql.user is slow to open, so MariaDB's bits are read directly. From the
      -- lowest: INSERT, UPDATE, DELETE, DROP, ALTER, SUPER, CREATE TEMPORARY TABLES, EXECUTE,
      -- ALTER ROUTINE, CREATE USER, TRIGGER, SET USER and BINLOG REPLAY.
      when /*M! exists (select 1 from mysql.global_priv r
          where r.user = g.name and (r.host = '' or not g.is_role)
            and json_value(r.priv, '$.access') & 0x204b05a02e) */
        /*!80000 exists (select 1 from mysql.user u where u.user = g.name and 'Y' in (
            u.insert_priv, u.update_priv, u.delete_priv, u.drop_priv, u.alter_priv, u.super_priv,
            u.create_tmp_table_priv, u.execute_priv, u.alter_routine_priv, u.create_user_priv,
            u.trigger_priv))
        or exists (select 1 from mysql.global_grants u where u.user = g.name and u.priv in (
            'SET_ANY_DEFINER', 'SET_USER_ID', 'BINLOG_ADMIN', 'REPLICATION_APPLIER', 'ROLE_ADMIN',
            'SESSION_VARIABLES_ADMIN', 'SYSTEM_VARIABLES_ADMIN')) */
        then concat('rights of the role ', g.name)
      end) into v_rights from granted g;
  if v_rights is null then return null; end if;
  -- Name the account's own privileges, if it has any. This view lists those of all accounts, which
  -- is too slow for every login.
  select coalesce(group_concat(distinct u.privilege_type order by u.privilege_type separator ', '),
      v_rights) into v_rights
    from information_schema.user_privileges u
   where left(u.grantee, char_length(account) + 3) = concat('''', account, '''@')
     and u.privilege_type in ('SUPER', 'SET USER', 'BINLOG REPLAY', 'CREATE USER',
       'SET_ANY_DEFINER', 'SET_USER_ID', 'BINLOG_ADMIN', 'REPLICATION_APPLIER', 'ROLE_ADMIN',
       'SESSION_VARIABLES_ADMIN', 'SYSTEM_VARIABLES_ADMIN', 'CREATE TEMPORARY TABLES',
       'INSERT', 'UPDATE', 'DELETE', 'DROP', 'ALTER', 'TRIGGER', 'EXECUTE', 'ALTER ROUTINE');
  return v_rights;
end
//

-- Whether the last row of fence.boot is from this start of this server, and its registrations
-- may still be valid.
create or replace definer = fence_owner@localhost function fence.is_current() returns boolean
  reads sql data sql security definer
begin
  declare v_one int default fence.whole();
  declare v_started bigint;
  if v_one is null then select fence.stamped() into v_one; end if;
  select b.started into v_started from fence.boot b where b.one = v_one;
  -- The start is slow to read, and cannot change while this connection lives.
  if @fence_started is null then select fence.started() into @fence_started; end if;
  return v_started <=> @fence_started;
end
//

-- Runs once per connection, of a client or a gateway. Notes a new start of the server, and reports
-- the connection's origin and whether its account could switch the fence off. Deletes the rows of
-- an earlier connection with that number.
create or replace definer = fence_owner@localhost procedure fence.identify(p bigint unsigned)
  modifies sql data sql security definer
begin
  declare lowest, found, latest bigint;
  declare pauses int default 0;
  declare excess varchar(2000);
  declare v_user, v_host varchar(384);
  set session innodb_lock_wait_timeout = 1, session time_zone = '+00:00';
  set transaction isolation level read committed;
  start transaction;
  -- MySQL opens every view that a function may use, so the usual case avoids fence.is_current.
  select fence.whole() into latest;
  select count(*) into found from fence.boot b where b.one = latest and b.started = @fence_started;
  if found = 0 then select fence.is_current() into found; end if;
  if found = 0 then
    -- Server runs are identified by the second of their start, so wait until that second has passed
    -- before recording this run.
    while pauses < 30 and unix_timestamp() = fence.started() do
      do sleep(0.05);
      set pauses = pauses + 1;
    end while;
    select f.floor into lowest from fence.floor f where f.one = 1 for update;
    if not fence.is_current() then
      set latest = fence.latest();
      insert into fence.boot (one, nonce, server, era, horizon, marks, started)
        values (coalesce(latest, 0) + 1, fence.fresh(), fence.here(), 0, 9223372036854775807,
          fence.made(), fence.started());
    end if;
  end if;
  -- Delete an earlier connection's rows only if fence.held has any. A DELETE of a missing row could
  -- wait for a gap lock, and in MySQL any access to fence.session waits for a lock on a guarded
  -- table. Binding rows stay, because the caller's session may have reached another server.
  select not max(h.binding) into found from fence.held h where h.connection = p;
  if found > 0 then
    delete from fence.session where connection = p;
    delete from fence.held where connection = p;
    delete from fence.listed where connection = p;
    delete from fence.added where connection = p;
  end if;
  commit;
  select pr.user, pr.host into v_user, v_host from information_schema.processlist pr
   where pr.id = p;
  select fence.excess(v_user) into excess;
  select v_host as host, excess is not null as superuser,
         (select b.nonce from fence.boot b order by b.one desc limit 1) as boot, excess,
         v_user as user, fence.here(), true as allows_keeping,
         -- An upgrade grants this after the other new rights, and each account needs its own.
         exists (select 1 from mysql.procs_priv r
           where r.db = 'fence' and r.routine_name = 'overtaken'
             and locate(cast(concat(r.user, '@') as binary), cast(user() as binary)) = 1) as binds,
         -- Whether fence.look_at_guarded has any rows, which saves most logins that call.
         exists (select 1 from mysql.tables_priv t
           where t.user = 'fence_owner' and find_in_set('Trigger', t.table_priv)) as may_have_guards
    from dual where v_user is not null;
end
//
