-- The output of `gateway install --print` of 0.11.0, without the comments between its statements,
-- for the tables orders and stock of the database shop. Tests upgrade it.
set names utf8mb4;
delimiter //
set session sql_mode = 'STRICT_TRANS_TABLES,ERROR_FOR_DIVISION_BY_ZERO,NO_ENGINE_SUBSTITUTION'
//
/*M! if @@session.enforce_storage_engine is not null then
  set session enforce_storage_engine = null;
end if */ /*!80000 do 0 */
//
create database if not exists fence character set utf8mb4 collate utf8mb4_bin
//
set @fence_owner = concat('create user if not exists fence_owner@localhost identified by ''Aa1!',
  sha2(concat(uuid(), rand()), 256), ''' account lock')
//
prepare fence_owner from @fence_owner
//
execute fence_owner
//
set @fence_owner = /*M! 'do 0' */ /*!80000 replace(@fence_owner, '@localhost', '@`127.0.0.1`') */
//
prepare fence_owner from @fence_owner
//
execute fence_owner
//
deallocate prepare fence_owner
//
grant process on *.* to fence_owner@localhost
//
grant /*M! connection admin */ /*!80000 connection_admin */ on *.* to /*M! fence_owner@localhost */ /*!80000 fence_owner@'127.0.0.1' */
//
grant select on mysql.* to fence_owner@localhost
//
/*M! do 0 */ /*!80000 grant select on performance_schema.* to fence_owner@localhost */
//
grant select, insert, update, delete, execute, trigger on fence.* to fence_owner@localhost
//
create table if not exists fence.hw (
  lck varbinary(256) not null primary key,
  token bigint not null,
  drained bigint not null,
  seen_era bigint not null
) engine = InnoDB
//
create table if not exists fence.session (
  connection bigint unsigned not null primary key,
  boot bigint not null,
  stale boolean not null default false,
  carried varbinary(16500) not null,
  number bigint not null,
  at_lock varbinary(256),
  at_shown bigint,
  at_needed bigint,
  server varbinary(300) not null default '' /*M! invisible */ /*!80023 invisible */,
  started bigint not null default 0 /*M! invisible */ /*!80023 invisible */,
  serial_min bigint unsigned not null default 0 /*M! invisible */ /*!80023 invisible */,
  serial_max bigint unsigned not null default 0 /*M! invisible */ /*!80023 invisible */
) engine = InnoDB
//
create table if not exists fence.held (
  connection bigint unsigned not null,
  lck varbinary(256) not null,
  token bigint not null,
  binding boolean not null default false /*M! invisible */ /*!80023 invisible */,
  primary key (connection, lck),
  key held_lock (lck, token)
) engine = InnoDB
//
create table if not exists fence.listed (
  connection bigint unsigned not null,
  place int not null,
  lck varbinary(256) not null,
  primary key (connection, place)
) engine = InnoDB
//
create table if not exists fence.added (
  connection bigint unsigned not null,
  base bigint not null,
  number bigint not null,
  boot bigint not null,
  carried varbinary(16500) not null,
  primary key (connection, base, number)
) engine = InnoDB
//
create table if not exists fence.boot (
  one int not null,
  nonce bigint not null,
  server varbinary(300) not null,
  era bigint not null,
  horizon bigint not null,
  marks datetime,
  started bigint not null default 0 /*M! invisible */ /*!80023 invisible */,
  primary key using btree (one)
) engine = InnoDB
//
create table if not exists fence.era (
  one int not null auto_increment,
  boot bigint not null,
  era bigint not null,
  horizon bigint not null,
  primary key using btree (one)
) engine = InnoDB
//
create table if not exists fence.guarded (
  in_schema varchar(64) not null,
  in_table varchar(64) not null,
  account varchar(128) not null,
  primary key (in_schema, in_table, account)
) engine = InnoDB
//
create table if not exists fence.floor (
  one tinyint not null primary key,
  floor bigint not null
) engine = InnoDB
//
/* b8f79302aa36dd97b9180dc088fab07b */ /*M! do 0 */ /*!80000 drop function if exists fence.here */
//
create /*M! or replace */ definer = fence_owner@localhost function fence.here() returns varbinary(300)
  reads sql data sql security definer comment 'b8f79302aa36dd97b9180dc088fab07b'
  return concat(@@hostname, ':', @@port, '/', @@global.server_id)
//
/* 3f105edd0ec4349b4c59061f0cee4f8e */ /*M! do 0 */ /*!80000 drop function if exists fence.started */
//
create /*M! or replace */ definer = fence_owner@localhost function fence.started() returns bigint
  reads sql data sql security definer comment '3f105edd0ec4349b4c59061f0cee4f8e'
begin
  declare v_started bigint;
  select unix_timestamp() - cast(cast(g.variable_value as unsigned) as signed) into v_started
    from /*M! information_schema.global_status */ /*!80000 performance_schema.global_status */ g
   where g.variable_name = 'Uptime';
  return v_started;
end
//
/* f76d44a96966cdc8169d02ded6055d01 */ /*M! do 0 */ /*!80000 drop function if exists fence.serial_max */
//
create /*M! or replace */ definer = fence_owner@localhost function fence.serial_max(serial bigint unsigned) returns bigint unsigned
  no sql sql security definer comment 'f76d44a96966cdc8169d02ded6055d01'
  return ((cast(serial >> 24 as signed) + greatest(0,
    least(64, unix_timestamp() - cast((serial >> 24) & 4294967295 as signed)))) << 24) - 1
//
drop procedure if exists fence.upgrade
//
create procedure fence.upgrade() modifies sql data sql security invoker
begin
  declare zone varchar(64) default @@session.time_zone;
  declare before_it, made datetime;
  declare found int;
  declare serial bigint unsigned default uuid_short();
  declare hidden varchar(20) default /*M! ' invisible' */ /*!80000 '' */ /*!80023 ' invisible' */;
  -- Let fence_owner kill connections of MySQL's system users, if the administrator is one. Any
  -- account with GRANT OPTION can grant that, but could then neither define nor drop the fence.
  /*!80000 begin
    declare exit handler for sqlexception begin end;
    if exists (select 1 from mysql.global_grants g where g.priv = 'SYSTEM_USER'
      and cast(concat(g.user, '@', g.host) as binary) in (select cast(current_user() as binary)
        union select cast(concat(r.role_name, '@', r.role_host) as binary)
          from information_schema.enabled_roles r)) then
      grant system_user on *.* to fence_owner@localhost, fence_owner@'127.0.0.1';
    end if;
  end; */
  -- Let fence_owner see tables that have no triggers yet, if the administrator may grant that.
  begin
    declare exit handler for 1045, 1227 begin end;
    grant references on *.* to fence_owner@localhost;
  end;
  select count(*) into found from fence.floor;
  if found = 0 then
    insert into fence.floor values (1, 0) on duplicate key update floor = floor;
  end if;
  if exists (select 1 from information_schema.columns c where c.table_schema = 'fence'
      and c.table_name = 'boot' and c.column_name = 'one' and c.data_type = 'tinyint') then
    /*M! alter table fence.boot add column if not exists marks datetime; */
    alter table fence.boot drop primary key, modify one int not null, add primary key using btree (one);
    set session time_zone = @@global.time_zone;
    select t.create_time into before_it from information_schema.tables t
     where t.table_schema = 'fence' and t.table_name = 'hw';
    set session time_zone = '+00:00';
    select t.create_time into made from information_schema.tables t
     where t.table_schema = 'fence' and t.table_name = 'hw';
    set session time_zone = zone;
    replace into fence.hw
      select '', 0, /*M! (select t.table_id from information_schema.innodb_sys_tables t
          where t.name = 'fence/hw') */ /*!80000 0 */, b.era
        from fence.boot b where b.marks = before_it;
    replace into fence.held (connection, lck, token) values (0, '', 0);
    insert into fence.era (boot, era, horizon) select b.nonce, b.era, b.horizon
      from fence.boot b where b.marks = before_it and b.era <> 0;
    insert into fence.boot select b.one + 1, b.nonce, b.server, b.era, b.horizon, made
      from fence.boot b where b.marks = before_it;
  end if;
  if not exists (select 1 from information_schema.columns c where c.table_schema = 'fence'
      and c.table_name = 'session' and c.column_name = 'started') then
    -- If no era has begun since the server started, the rows of fence.session are from an earlier
    -- run, so delete them.
    set transaction isolation level read committed;
    start transaction;
    select count(*) into found from fence.floor f where f.one = 1 for update;
    select count(*) into found from fence.boot b join fence.era e on e.boot = b.nonce
     where b.one = (select max(l.one) from fence.boot l) and b.server = fence.here();
    if found = 0 then
      delete from fence.session;
    end if;
    commit;
    set @fence_step = concat('alter table fence.session',
      ' add server varbinary(300) not null default 0x', hex(fence.here()), hidden,
      ', add started bigint not null default ', fence.started(), hidden,
      ', add serial_min bigint unsigned not null default ', serial, hidden,
      ', add serial_max bigint unsigned not null default ', fence.serial_max(serial), hidden);
    prepare fence_step from @fence_step;
    execute fence_step;
  end if;
  if not exists (select 1 from information_schema.columns c where c.table_schema = 'fence'
      and c.table_name = 'boot' and c.column_name = 'started') then
    set @fence_step = concat('alter table fence.boot add started bigint not null default ',
      fence.started(), hidden);
    prepare fence_step from @fence_step;
    execute fence_step;
  end if;
  if not exists (select 1 from information_schema.columns c where c.table_schema = 'fence'
      and c.table_name = 'held' and c.column_name = 'binding') then
    set @fence_step =
      concat('alter table fence.held add binding boolean not null default false', hidden);
    prepare fence_step from @fence_step;
    execute fence_step;
  end if;
  if exists (select 1 from information_schema.columns c where c.table_schema = 'fence'
      and c.table_name = 'session' and c.character_octet_length = 8192) then
    alter table fence.session modify carried varbinary(16500) not null;
  end if;
  if exists (select 1 from information_schema.columns c where c.table_schema = 'fence'
      and c.table_name = 'added' and c.character_octet_length = 8192) then
    alter table fence.added modify carried varbinary(16500) not null;
  end if;
end
//
call fence.upgrade()
//
drop procedure fence.upgrade
//
drop trigger if exists fence.hw_stamp
//
create definer = fence_owner@localhost trigger fence.hw_stamp before insert on fence.hw
  for each row set new.token = greatest(new.token, 0)
//
/* 70da7c2603483f5e6e63b74b11949513 */ /*M! do 0 */ /*!80000 drop function if exists fence.stamp */
//
create /*M! or replace */ definer = fence_owner@localhost function fence.stamp() returns bigint
  reads sql data sql security definer comment '70da7c2603483f5e6e63b74b11949513'
begin
  declare v_created datetime(2);
  select max(g.created) into v_created from information_schema.triggers g
   where g.event_object_schema = 'fence' and g.event_object_table = 'hw'
     and g.trigger_name = 'hw_stamp';
  return coalesce(-100 * unix_timestamp(v_created), 0);
end
//
/* 138809b8c81da02ed4dcb4b2b6daa0f4 */ /*M! do 0 */ /*!80000 drop function if exists fence.stamped */
//
create /*M! or replace */ definer = fence_owner@localhost function fence.stamped() returns int
  reads sql data sql security definer comment '138809b8c81da02ed4dcb4b2b6daa0f4'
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
/* f242d6a6d11a7a78250ce0e77b5648fe */ /*M! do 0 */ /*!80000 drop function if exists fence.fresh */
//
create /*M! or replace */ definer = fence_owner@localhost function fence.fresh() returns bigint
  not deterministic no sql sql security definer comment 'f242d6a6d11a7a78250ce0e77b5648fe'
  return 1 + cast(conv(left(sha2(concat(uuid(), rand(), now(6), connection_id()), 256), 15), 16, 10)
    as unsigned)
//
/* 30ba7fca5805b79c7828058202aef6ce */ /*M! do 0 */ /*!80000 drop function if exists fence.nth */
//
create /*M! or replace */ definer = fence_owner@localhost function fence.nth(
    list varbinary(16500), at int, separated_by varbinary(1)) returns varbinary(16500)
  deterministic no sql sql security definer comment '30ba7fca5805b79c7828058202aef6ce'
  return substring_index(substring_index(list, separated_by, at), separated_by, -1)
//
/* dd4dc3dc4ea53dffc501a6fb3f5dcba7 */ /*M! do 0 */ /*!80000 drop function if exists fence.nth_token */
//
create /*M! or replace */ definer = fence_owner@localhost function fence.nth_token(
    list varbinary(16500), at int) returns bigint
  deterministic no sql sql security definer comment 'dd4dc3dc4ea53dffc501a6fb3f5dcba7'
  return cast(fence.nth(list, at, ',') as signed)
//
/* 9bc9b8815e438bda07f4338215d96e5d */ /*M! do 0 */ /*!80000 drop function if exists fence.latest */
//
create /*M! or replace */ definer = fence_owner@localhost function fence.latest() returns int
  reads sql data sql security definer comment '9bc9b8815e438bda07f4338215d96e5d'
begin
  declare v_one int;
  select max(b.one) into v_one from fence.boot b;
  return v_one;
end
//
/* 6207a74e57356ea7cd526af11e110fd0 */ /*M! do 0 */ /*!80000 drop function if exists fence.made */
//
create /*M! or replace */ definer = fence_owner@localhost function fence.made() returns datetime
  reads sql data sql security definer comment '6207a74e57356ea7cd526af11e110fd0'
begin
  declare v_made datetime;
  select max(t.create_time) into v_made from information_schema.tables t
   where t.table_schema = 'fence' and t.table_name = 'hw';
  return v_made;
end
//
/* 922ed32d02a363fdd826fa8c4fcd4fc2 */ /*M! do 0 */ /*!80000 drop function if exists fence.whole */
//
create /*M! or replace */ definer = fence_owner@localhost function fence.whole() returns int
  reads sql data sql security definer comment '922ed32d02a363fdd826fa8c4fcd4fc2'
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
/* aa654418f01d14e8faf2fe06b53323d1 */ /*M! do 0 */ /*!80000 drop function if exists fence.excess */
//
create /*M! or replace */ definer = fence_owner@localhost function fence.excess(account varchar(128))
  returns varchar(2000) reads sql data sql security definer comment 'aa654418f01d14e8faf2fe06b53323d1'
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
/* 957a2f735153c9dc6f2ea61270a28634 */ /*M! do 0 */ /*!80000 drop function if exists fence.is_current */
//
create /*M! or replace */ definer = fence_owner@localhost function fence.is_current() returns boolean
  reads sql data sql security definer comment '957a2f735153c9dc6f2ea61270a28634'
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
/* 5f3dd3af791ae2e4f22a33e06858b21e */ /*M! do 0 */ /*!80000 drop procedure if exists fence.identify */
//
create /*M! or replace */ definer = fence_owner@localhost procedure fence.identify(p bigint unsigned)
  modifies sql data sql security definer comment '5f3dd3af791ae2e4f22a33e06858b21e'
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
/* ebe4f3575a00e522d770d3330b283472 */ /*M! do 0 */ /*!80000 drop procedure if exists fence.find_older */
//
create /*M! or replace */ definer = fence_owner@localhost procedure fence.find_older(
    p_lock varbinary(256), p_drained bigint, p_token bigint, out older bigint)
  reads sql data sql security definer comment 'ebe4f3575a00e522d770d3330b283472'
begin
  if p_drained > 0 then
    set older = if(p_drained < p_token, p_drained, null);
  else
    select max(h.token + 0) into older from fence.held h force index (held_lock)
     where h.lck = p_lock and h.token + 0 < p_token;
  end if;
end
//
/* 73d235b54aa466dd993162be2e8fcaa6 */ /*M! do 0 */ /*!80000 drop procedure if exists fence.drop_tickets */
//
create /*M! or replace */ definer = fence_owner@localhost procedure fence.drop_tickets(
    p bigint unsigned, p_base bigint)
  modifies sql data sql security definer comment '73d235b54aa466dd993162be2e8fcaa6'
begin
  delete h from fence.listed l force index (primary)
    straight_join fence.held h force index (primary) on h.connection = p and h.lck = l.lck
   where l.connection = p;
  if row_count() = 0 then delete from fence.held where connection = p; end if;
  delete from fence.listed where connection = p;
  delete from fence.added where connection = p and base = p_base;
end
//
/* 93c7e9401de2fa55844627988eefa7fc */ /*M! do 0 */ /*!80000 drop procedure if exists fence.complete_list */
//
create /*M! or replace */ definer = fence_owner@localhost procedure fence.complete_list(
    p bigint unsigned, out last_place int)
  modifies sql data sql security definer comment '93c7e9401de2fa55844627988eefa7fc'
begin
  declare found int;
  declare is_locked boolean default false;
  each_look: loop
    select count(*) into found from fence.listed l force index (primary)
      straight_join fence.held h force index (primary) on h.connection = p and h.lck = l.lck
     where l.connection = p and l.place = 1;
    if found > 0 or is_locked then leave each_look; end if;
    -- `install` and an admission may both be here, so lock the rows and look again.
    select true, count(*) into is_locked, found from fence.held h force index (primary)
     where h.connection = p for update;
  end loop;
  if found = 0 then
    delete from fence.listed where connection = p;
    insert into fence.listed select p, row_number() over (order by h.lck), h.lck
      from fence.held h force index (primary) where h.connection = p;
  end if;
  select count(*) into last_place from fence.listed l force index (primary) where l.connection = p;
end
//
/* 816b1f3b35e16661824d399e445b1093 */ /*M! do 0 */ /*!80000 drop procedure if exists fence.note_ended */
//
create /*M! or replace */ definer = fence_owner@localhost procedure fence.note_ended(
    p bigint unsigned, is_blocking boolean)
  reads sql data sql security definer comment '816b1f3b35e16661824d399e445b1093'
begin
  declare v_lock varbinary(256);
  declare v_token, v_newer bigint;
  declare v_user varchar(128) character set utf8mb4;
  declare is_working boolean;
  declare exit handler for not found, sqlexception begin end;
  select pr.user, is_blocking or pr.command <> 'Sleep' into v_user, is_working
    from information_schema.processlist pr where pr.id = p and pr.command <> 'Killed';
  select d.lck, d.token, h.token into v_lock, v_token, v_newer
    from fence.held d force index (primary)
    straight_join fence.hw h force index (primary) on h.lck = d.lck
   where d.connection = p and h.token > d.token order by d.lck limit 1;
  if not is_working then
    select count(*) > 0 into is_working from information_schema.innodb_trx t
     where t.trx_mysql_thread_id = p;
  end if;
  if is_working and coalesce(length(@fence_ended), 0) < 60000 then
    -- MariaDB's JSON_OBJECT would quote the numbers.
    set @fence_ended = concat_ws('\n', @fence_ended, concat(
      '{"lock":', cast(json_quote(cast(v_lock as char character set utf8mb4)) as binary),
      ',"user":', cast(json_quote(v_user) as binary), ',"token":', v_token,
      ',"newer_token":', v_newer, ',"connection":', p, ',"outcome":"ended"}'));
  end if;
end
//
/* b674f55594549effe2ff6b01a94f5651 */ /*M! do 0 */ /*!80000 drop procedure if exists fence.marks_of */
//
create /*M! or replace */ definer = fence_owner@localhost procedure fence.marks_of(locks mediumtext)
  reads sql data sql security definer comment 'b674f55594549effe2ff6b01a94f5651'
  select cast(h.lck as char character set utf8mb4) as lck, h.token, h.drained,
         0 as sessions, 0 as stale_sessions
    from json_table(locks, '$[*]' columns (lck varchar(512) path '$')) w
    straight_join fence.hw h force index (primary) on h.lck = unhex(w.lck)
   where h.token > 0
//
/* b13d45680cddbbe1e343731b98b70fc2 */ /*M! do 0 */ /*!80000 drop procedure if exists fence.newest_marks */
//
create /*M! or replace */ definer = fence_owner@localhost procedure fence.newest_marks(most int)
  reads sql data sql security definer comment 'b13d45680cddbbe1e343731b98b70fc2'
begin
  declare v_nonce bigint;
  -- On a replica or after a restart, the registrations name the connections of another run.
  select max(b.nonce) into v_nonce from fence.boot b
   where b.one = (select max(l.one) from fence.boot l) and b.server = fence.here()
     and b.started = fence.started();
  select cast(h.lck as char character set utf8mb4) as lck, h.token, h.drained,
         count(case when not s.stale then s.connection end) as sessions,
         count(case when s.stale then s.connection end) as stale_sessions
    from (select m.lck, m.token, m.drained from fence.hw m
           where m.token > 0 order by m.token desc limit most) h
    left join fence.held d on d.lck = h.lck
    left join (fence.session s join information_schema.processlist pr on pr.id = s.connection)
      on s.connection = d.connection and s.boot = v_nonce
   group by h.lck, h.token, h.drained;
end
//
/* 22cfe4d0abe042f3a0f5244d7c290538 */ /*M! do 0 */ /*!80000 drop function if exists fence.is_binding */
//
create /*M! or replace */ definer = fence_owner@localhost function fence.is_binding(p_number bigint)
  returns boolean deterministic no sql sql security definer comment '22cfe4d0abe042f3a0f5244d7c290538'
  return p_number >> 61 = 3 and p_number & 2 <> 0
//
/* da6b0504b4661ed3004db5f8376de3e4 */ /*M! do 0 */ /*!80000 drop function if exists fence.retains */
//
create /*M! or replace */ definer = fence_owner@localhost function fence.retains(p_number bigint)
  returns boolean deterministic no sql sql security definer comment 'da6b0504b4661ed3004db5f8376de3e4'
  return p_number >> 61 = 3 and p_number & 4 <> 0
//
/* 64db4a73fd14a3a8f7e783a6f46febed */ /*M! do 0 */ /*!80000 drop procedure if exists fence.end_connection */
//
create /*M! or replace */ definer = /*M! fence_owner@localhost */ /*!80000 fence_owner@'127.0.0.1' */ procedure fence.end_connection(
    p bigint unsigned, out is_gone boolean)
  modifies sql data sql security definer comment '64db4a73fd14a3a8f7e783a6f46febed'
begin
  declare exit handler for 1094 set is_gone = true;
  set is_gone = false;
  kill connection p;
end
//
/*M! do 0 */ /*!80000 grant execute on procedure fence.end_connection to fence_owner@'127.0.0.1' */
//
/* 44b9c071098395260de3e2e630772fad */ /*M! do 0 */ /*!80000 drop procedure if exists fence.unbind_older */
//
create /*M! or replace */ definer = fence_owner@localhost procedure fence.unbind_older(
    locks varbinary(16500), tokens varbinary(1400), n int, p bigint unsigned, ends boolean,
    out remaining int, out killed int)
  modifies sql data sql security definer comment '44b9c071098395260de3e2e630772fad'
begin
  declare i, found int default 0;
  declare v_lock varbinary(256);
  declare below, m_drained, v_older bigint;
  declare v bigint unsigned;
  declare no_more, is_gone boolean;
  declare seen mediumtext default '';
  declare older cursor for
    select d.connection from fence.held d force index (held_lock)
     where d.lck = v_lock and d.token = v_older and d.binding and d.connection + 0 <> p
       -- Until an era has begun, the rows name the connections of another run or server.
       and (select e.boot from fence.era e order by e.one desc limit 1)
         = (select b.nonce from fence.boot b order by b.one desc limit 1);
  declare continue handler for not found set no_more = true;
  set session innodb_lock_wait_timeout = /*M! 0 */ /*!80000 1 */;
  set remaining = 0, killed = 0;
  while i < n do
    set i = i + 1;
    set v_lock = fence.nth(locks, i, '\n'), below = 0, m_drained = 0;
    select least(h.token, fence.nth_token(tokens, i)), h.drained into below, m_drained
      from fence.hw h where h.lck = v_lock;
    call fence.find_older(v_lock, m_drained, below, v_older);
    set no_more = false;
    open older;
    each_one: loop
      fetch older into v;
      if no_more then leave each_one; end if;
      if find_in_set(v, seen) then iterate each_one; end if;
      set seen = concat(seen, ',', v), is_gone = false;
      select count(*) into found from information_schema.processlist pr where pr.id = v;
      if ends or found = 0 then
        set transaction isolation level read committed;
        start transaction;
        begin
          declare exit handler for 1205, 1213 /*!80000 , 3572 */ set is_gone = false;
          -- The row lock keeps a release, and so the next borrower's work, from coming between
          -- this decision and the KILL.
          select count(*) into found from fence.held d force index (primary)
           where d.connection = v and d.lck = v_lock and d.token < below and d.binding
             for update /*!80000 nowait */;
          if found > 0 then
            call fence.note_ended(v, false);
            call fence.end_connection(v, is_gone);
            if is_gone then
              update fence.held force index (primary) set binding = false where connection = v;
            else
              set killed = killed + 1;
            end if;
          end if;
        end;
        commit;
      end if;
      set remaining = remaining + (not is_gone);
    end loop;
    close older;
  end while;
end
//
/* 3e0b84a61976d8b5b8472f0d07104efb */ /*M! do 0 */ /*!80000 drop procedure if exists fence.end_older */
//
create /*M! or replace */ definer = fence_owner@localhost procedure fence.end_older(
    locks varbinary(16500), tokens varbinary(1400), n int, p bigint unsigned, ends boolean)
  modifies sql data sql security definer comment '3e0b84a61976d8b5b8472f0d07104efb'
begin
  declare remaining, killed int;
  set @fence_ended = null;
  call fence.unbind_older(locks, tokens, n, p, ends, remaining, killed);
  select remaining, killed, @fence_ended as holders;
end
//
/* 08c55b76e361e5271e1434d455641590 */ /*M! do 0 */ /*!80000 drop procedure if exists fence.await_older */
//
create /*M! or replace */ definer = fence_owner@localhost procedure fence.await_older(
    locks varbinary(16500), tokens varbinary(1400), n int, p bigint unsigned)
  modifies sql data sql security definer comment '08c55b76e361e5271e1434d455641590'
begin
  declare rounds, remaining, killed int default 0;
  repeat
    if rounds > 0 then do sleep(0.02); end if;
    call fence.unbind_older(locks, tokens, n, p, rounds >= 50, remaining, killed);
    set rounds = rounds + 1;
  until remaining = 0 or rounds >= 150 end repeat;
end
//
/* 3e19021d0f768dd1f5c442ef42b14d85 */ /*M! do 0 */ /*!80000 drop procedure if exists fence.end_all_bound */
//
create /*M! or replace */ definer = fence_owner@localhost procedure fence.end_all_bound()
  modifies sql data sql security definer comment '3e19021d0f768dd1f5c442ef42b14d85'
begin
  declare rounds int default 0;
  declare v bigint unsigned;
  declare v_started bigint default fence.started();
  declare no_more, is_gone boolean default false;
  declare bound cursor for
    select s.connection from fence.session s
     where s.started = v_started
       and substring_index(s.server, '/', 1) = substring_index(fence.here(), '/', 1)
       and coalesce((select max(d.binding) from fence.held d where d.connection = s.connection),
         fence.is_binding(s.number));
  declare continue handler for not found set no_more = true;
  open bound;
  each_one: loop
    fetch bound into v;
    if no_more then leave each_one; end if;
    call fence.end_connection(v, is_gone);
    while not is_gone do
      if rounds = 2000 then
        signal sqlstate '45000' set message_text = 'an old holder was killed and has not ended yet';
      end if;
      do sleep(0.002);
      set rounds = rounds + 1;
      call fence.end_connection(v, is_gone);
    end while;
  end loop;
  close bound;
end
//
/* ef707b60760a3a455fe36bcc6179ffcf */ /*M! do 0 */ /*!80000 drop procedure if exists fence.drop_registrations */
//
create /*M! or replace */ definer = fence_owner@localhost procedure fence.drop_registrations()
  modifies sql data sql security definer comment 'ef707b60760a3a455fe36bcc6179ffcf'
begin
  call fence.end_all_bound();
  delete from fence.session;
  delete from fence.added;
  delete from fence.held;
  delete from fence.listed;
  insert into fence.held (connection, lck, token) values (0, '', 0);
end
//
/* 81d257a95fc24d22495a60b6ef1490cf */ /*M! do 0 */ /*!80000 drop procedure if exists fence.test_process */
//
create /*M! or replace */ definer = fence_owner@localhost procedure fence.test_process(
    out has_process boolean)
  reads sql data sql security definer comment '81d257a95fc24d22495a60b6ef1490cf'
begin
  declare exit handler for 1227 set has_process = false;
  select count(*) >= 0 into has_process from information_schema.innodb_cmp;
end
//
/* e6dcaf63cfd81f671b803fc54673fb93 */ /*M! do 0 */ /*!80000 drop procedure if exists fence.end_abandoned */
//
create /*M! or replace */ definer = fence_owner@localhost procedure fence.end_abandoned(
    p bigint unsigned, p_boot bigint, p_server varbinary(300))
  modifies sql data sql security definer comment 'e6dcaf63cfd81f671b803fc54673fb93'
begin
  declare v_started bigint;
  declare is_gone boolean;
  declare is_here boolean default p_server = fence.here();
  declare has_process boolean;
  call fence.test_process(has_process);
  select has_process and count(*) = 0 into is_gone from information_schema.processlist pr
   where pr.id = p;
  select max(b.started) into v_started from fence.boot b
   where b.nonce = p_boot and b.server = p_server;
  if is_here and not is_gone and v_started is not null then
    select v_started <> fence.started() into is_gone;
    if not is_gone then call fence.end_connection(p, is_gone); end if;
  end if;
  select case when not is_here then 'elsewhere' when is_gone then 'gone'
    when v_started is null then 'unknown' else 'killed' end;
end
//
/* 9379735e16c49942b43350d9e87f7fbf */ /*M! do 0 */ /*!80000 drop procedure if exists fence.list_connections */
//
create /*M! or replace */ definer = fence_owner@localhost procedure fence.list_connections(
    p_server varbinary(300))
  reads sql data sql security definer comment '9379735e16c49942b43350d9e87f7fbf'
begin
  declare is_here boolean default p_server = fence.here();
  select pr.id from information_schema.processlist pr where is_here;
end
//
/* 9935e6affe812b72f64e9f60d7a222b9 */ /*M! do 0 */ /*!80000 drop procedure if exists fence.describe_marks */
//
create /*M! or replace */ definer = fence_owner@localhost procedure fence.describe_marks(p_era bigint)
  modifies sql data sql security definer comment '9935e6affe812b72f64e9f60d7a222b9'
begin
  replace into fence.hw
    values ('', 0, /*M! (select t.table_id from information_schema.innodb_sys_tables t
      where t.name = 'fence/hw') */ /*!80000 0 */, p_era);
  update fence.hw set token = fence.stamp() where lck = '';
end
//
/* d03258555a5f88d00b7efcd1da7c7c64 */ /*M! do 0 */ /*!80000 drop procedure if exists fence.adopt_rebuilt */
//
create /*M! or replace */ definer = fence_owner@localhost procedure fence.adopt_rebuilt(p_floor bigint)
  modifies sql data sql security definer comment 'd03258555a5f88d00b7efcd1da7c7c64'
proc: begin
  declare v_whole, v_one int;
  declare v_nonce, v_started bigint;
  declare v_era bigint default fence.fresh();
  declare is_damaged boolean;
  -- These reads also keep the table from being replaced until the commit.
  select fence.whole(), fence.stamped() into v_whole, v_one;
  if v_whole is not null or v_one is null then leave proc; end if;
  select exists (select 1 from fence.held d
           left join fence.hw h on h.lck = d.lck
           left join fence.session s on s.connection = d.connection
          where d.lck <> '' and (s.connection is null
            or d.token > greatest(p_floor - 1, coalesce(least(h.token, h.drained), 0))))
      or exists (select 1 from fence.session s left join fence.held d on d.connection = s.connection
          where s.carried <> '' and d.connection is null) into is_damaged;
  if is_damaged then call fence.drop_registrations(); end if;
  call fence.describe_marks(v_era);
  select b.nonce, b.started into v_nonce, v_started from fence.boot b where b.one = v_one;
  insert into fence.boot (one, nonce, server, era, horizon, marks, started)
    values (v_one + 1, v_nonce, fence.here(), 0, 9223372036854775807, fence.made(), v_started);
  insert into fence.era (boot, era, horizon) values (v_nonce, v_era, 9223372036854775807);
end
//
/* ea9e85be9a995b59098dca64fd4a8426 */ /*M! do 0 */ /*!80000 drop procedure if exists fence.begin_era */
//
create /*M! or replace */ definer = fence_owner@localhost procedure fence.begin_era()
  modifies sql data sql security definer comment 'ea9e85be9a995b59098dca64fd4a8426'
begin
  declare lowest, v_nonce, v_era bigint;
  set session innodb_lock_wait_timeout = 1, session time_zone = '+00:00';
  set transaction isolation level read committed;
  start transaction;
  select f.floor into lowest from fence.floor f where f.one = 1 for update;
  call fence.adopt_rebuilt(lowest);
  select b.nonce into v_nonce
    from fence.boot b where b.one = fence.latest() and b.server = fence.here();
  select e.era into v_era from fence.era e where e.boot = v_nonce order by e.one desc limit 1;
  if v_era is null then
    -- Clear the tables in a separate transaction, because fence.era is a MEMORY table until its
    -- migration ends: with GTIDs, MySQL does not let one transaction change both MEMORY and InnoDB
    -- tables.
    call fence.drop_registrations();
    call fence.describe_marks(fence.fresh());
    commit;
    start transaction;
    select f.floor into lowest from fence.floor f where f.one = 1 for update;
    select e.era into v_era from fence.era e where e.boot = v_nonce order by e.one desc limit 1;
  end if;
  if v_era is null then
    select h.seen_era into v_era from fence.hw h where h.lck = '';
    insert into fence.era (boot, era, horizon) values (v_nonce, v_era, 9223372036854775807);
  end if;
  commit;
  select v_era;
end
//
/* 786a4683b29cfc009a36b26faf960539 */ /*M! do 0 */ /*!80000 drop procedure if exists fence.set_horizon */
//
create /*M! or replace */ definer = fence_owner@localhost procedure fence.set_horizon(
    in_era bigint, p_token bigint)
  modifies sql data sql security definer comment '786a4683b29cfc009a36b26faf960539'
begin
  declare lowest, v_boot, v_era, v_horizon bigint;
  set session innodb_lock_wait_timeout = 1;
  set transaction isolation level read committed;
  start transaction;
  select f.floor into lowest from fence.floor f where f.one = 1 for update;
  select e.boot, e.era, e.horizon into v_boot, v_era, v_horizon
    from fence.era e order by e.one desc limit 1;
  if v_era = in_era and v_horizon = 9223372036854775807 then
    insert into fence.era (boot, era, horizon) values (v_boot, v_era, p_token);
  end if;
  commit;
  select 1;
end
//
/* d53441f18fd004c09590d7101be9c7b2 */ /*M! do 0 */ /*!80000 drop procedure if exists fence.seed */
//
create /*M! or replace */ definer = fence_owner@localhost procedure fence.seed(
    in_era bigint, p_lock varbinary(256), p_token bigint)
  modifies sql data sql security definer comment 'd53441f18fd004c09590d7101be9c7b2'
begin
  declare v_era bigint;
  set session innodb_lock_wait_timeout = 1;
  set transaction isolation level read committed;
  start transaction;
  select e.era into v_era from fence.era e join fence.boot b on b.nonce = e.boot
   where b.one = fence.latest() and b.server = fence.here() order by e.one desc limit 1;
  if in_era = v_era then
    insert into fence.hw values (p_lock, p_token, 0, in_era)
      on duplicate key update token = greatest(token, p_token), seen_era = in_era;
  end if;
  commit;
  select 1;
end
//
drop procedure if exists fence.upgrade
//
create procedure fence.upgrade() modifies sql data sql security invoker
begin
  declare zone varchar(64) default @@session.time_zone;
  declare v_whole, v_stamp, v_stored bigint;
  set session time_zone = '+00:00';
  set transaction isolation level read committed;
  start transaction;
  select max(h.token) into v_stored from fence.hw h where h.lck = '';
  select fence.whole(), fence.stamp() into v_whole, v_stamp;
  set session time_zone = zone;
  if v_whole is not null and v_stored <> v_stamp then
    update fence.hw set token = v_stamp where lck = '';
  end if;
  commit;
end
//
call fence.upgrade()
//
drop procedure fence.upgrade
//
/* b57bdb61356a35f4d7d976b295e17935 */ /*M! do 0 */ /*!80000 drop procedure if exists fence.advance */
//
create /*M! or replace */ definer = fence_owner@localhost procedure fence.advance(
    locks varbinary(16500), tokens varbinary(1400), n int, p bigint unsigned, p_boot bigint,
    p_number bigint, wait_s int, adds boolean)
  modifies sql data sql security definer comment 'b57bdb61356a35f4d7d976b295e17935'
proc: begin
  declare i int default 1;
  declare latest, v_nonce, v_era, v_horizon, v_lowest, m_token, m_drained, m_seen bigint;
  declare v_lock varbinary(256);
  declare v_token bigint;
  declare v_needed, v_started, v_base, v_older bigint;
  declare v_place int default 0;
  declare found int;
  declare serial bigint unsigned default uuid_short();
  declare advances, closes, checked, awaits_release, is_rebuilt boolean default false;
  declare binds boolean default fence.is_binding(p_number);
  declare replaces boolean default not adds and not fence.retains(p_number);
  /*!80000 declare writers int; */
  declare answer varchar(10) default null;
  if wait_s > 0 then call fence.await_older(locks, tokens, n, p); end if;
  -- This procedure locks rows first and reads them afterwards, which is correct only if each
  -- statement sees the commits made while it waited.
  set session innodb_lock_wait_timeout = /*M! wait_s */ /*!80000 greatest(wait_s, 1) */,
    /*!80000 session lock_wait_timeout = greatest(wait_s, 1), */ session time_zone = '+00:00';
  set transaction isolation level read committed;
  start transaction;
  work: begin
    declare exit handler for 1205 /*!80000 , 3572 */ set answer = 'busy';
    declare exit handler for 1213 set answer = 'busy', checked = false;

    select fence.whole() into latest;
    if latest is null then
      select fence.stamped(), true into latest, is_rebuilt;
    end if;
    select b.nonce, b.started into v_nonce, v_started from fence.boot b where b.one = latest;
    select e.era, e.horizon into v_era, v_horizon
      from fence.era e where e.boot = v_nonce order by e.one desc limit 1;
    if v_nonce is null or v_nonce <> p_boot then set answer = 'gone'; leave work; end if;
    if v_era is null or is_rebuilt then set answer = 'unseeded'; leave work; end if;

    -- Two connections that exchange their locks would otherwise wait for each other's release.
    if replaces and p_number <> 0 then
      update fence.listed l force index (primary)
        straight_join fence.held h force index (primary) on h.connection = p and h.lck = l.lck
         set h.binding = false where l.connection = p and h.binding;
    end if;

    -- Lock the marks, sorted by lock name as everywhere else. The whole set of tickets is checked
    -- before any lower token is shut out.
    while i <= n and answer is null do
      set v_lock = fence.nth(locks, i, '\n'), v_token = fence.nth_token(tokens, i);
      set m_token = null;
      select h.token, h.drained, h.seen_era into m_token, m_drained, m_seen
        from fence.hw h where h.lck = v_lock for update;
      if m_token is null then
        -- Insert a placeholder mark. Its seen_era 0 matches no era, so it counts as missing until
        -- an admission raises it.
        insert into fence.hw values (v_lock, 0, 0, 0) on duplicate key update lck = v_lock;
        select h.token, h.drained, h.seen_era into m_token, m_drained, m_seen
          from fence.hw h where h.lck = v_lock for update;
      end if;
      -- Read the era and the horizon only after locking the mark's row, because a sweep may have
      -- raised the horizon and removed the mark.
      select e.era, e.horizon into v_era, v_horizon
        from fence.era e where e.boot = v_nonce order by e.one desc limit 1;
      set v_lowest = null;
      select f.floor into v_lowest from fence.floor f where f.one = 1;
      if v_lowest is null then
        signal sqlstate '45000' set mysql_errno = 30001,
          message_text = 'fence.floor is empty: the fence was tampered with; run gateway install';
      end if;
      set v_needed = greatest(m_token, v_lowest);
      if v_needed > v_token then set answer = 'stale';
      elseif m_seen <> v_era and v_token <= v_horizon then set answer = 'unknown';
      elseif m_token <> v_token or m_drained <> v_token or m_seen <> v_era then
        set advances = true;
        call fence.find_older(v_lock, m_drained, v_token, v_older);
        select awaits_release or count(*) > 0 into awaits_release
          from fence.held h force index (held_lock)
         where h.lck = v_lock and h.token = v_older and h.binding and h.connection + 0 <> p;
        set closes = closes or (m_token > 0 and m_token < v_token);
      end if;
      set i = i + 1;
    end while;
    if answer = 'stale' and replaces then
      -- The client must not continue under its earlier tickets.
      select s.number into v_base from fence.session s where s.connection = p for update;
      if v_base is not null then
        delete from fence.session where connection = p;
        call fence.drop_tickets(p, v_base);
      end if;
    end if;
    if answer is not null then leave work; end if;
    set checked = true;
    if awaits_release then set answer = 'busy'; leave work; end if;

    set i = 1;
    while i <= n and advances do
      set v_lock = fence.nth(locks, i, '\n'), v_token = fence.nth_token(tokens, i);
      select h.drained into m_drained from fence.hw h where h.lck = v_lock;
      call fence.find_older(v_lock, m_drained, v_token, v_older);
      -- MySQL waits at least one second for a row lock, so use NOWAIT if the caller does not want
      -- to wait.
      /*!80000 if wait_s = 0 then
        select count(*) into writers
          from fence.held h force index (held_lock)
          straight_join fence.session s force index (primary)
            on h.connection = s.connection and h.lck = v_lock and h.token = v_older
         where not s.stale and s.connection + 0 <> p for update of s nowait;
      end if; */
      -- Mark the sessions with a lower token as stale, which waits for their writes in flight. All
      -- tickets of a session go stale together. The session being admitted is idle. The join order
      -- and the index are fixed, or writers under other locks would be waited for as well: the
      -- optimiser prefers to scan a table of a few rows.
      update fence.held h force index (held_lock)
        straight_join fence.session s force index (primary)
          on h.connection = s.connection and h.lck = v_lock and h.token = v_older
         set s.stale = true, s.at_lock = v_lock, s.at_shown = h.token, s.at_needed = v_token
       where not s.stale and s.connection + 0 <> p;
      if row_count() > 0 then
        delete s, h, l from fence.held below force index (held_lock)
          straight_join fence.session s force index (primary) on s.connection = below.connection
          straight_join fence.held h force index (primary) on h.connection = s.connection
          left join fence.listed l force index (primary)
            on l.connection = s.connection and l.lck = h.lck
         where below.lck = v_lock and below.token = v_older and s.stale
           and s.connection not in (select pr.id from information_schema.processlist pr);
      end if;
      -- The connection succeeds itself, and no valid token may stay below `drained`.
      update fence.held force index (primary) set token = v_token
       where connection = p and lck = v_lock;
      update fence.hw h set h.token = v_token, h.drained = v_token, h.seen_era = v_era
       where h.lck = v_lock;
      set i = i + 1;
    end while;

    if adds then
      select s.number into v_base from fence.session s where s.connection = p and s.boot = p_boot;
      if v_base is null then set answer = 'gone'; leave work; end if;
      insert into fence.added values (p, v_base, p_number, p_boot, concat('\n', locks, '\n'))
        on duplicate key update boot = p_boot, carried = values(carried);
      delete from fence.added where connection = p and base = v_base and number = 0;
    elseif p_number = 0 then
      -- Insert and delete a dummy row, to wait for any lock that would block the connection's row
      -- in fence.session.
      insert into fence.session (connection, boot, stale, carried, number)
        values (p, 0, true, '', 0) on duplicate key update connection = p;
      delete from fence.session where connection = p and number = 0;
    else
      select s.number into v_base from fence.session s where s.connection = p for update;
      if v_base is not null and replaces then
        call fence.drop_tickets(p, v_base);
      elseif v_base is not null then
        delete from fence.added where connection = p and base = v_base;
      end if;
      insert into fence.session
          (connection, boot, stale, carried, number, server, started, serial_min, serial_max)
        values (p, p_boot, false, if(n = 0, '', concat('\n', locks, '\n')), p_number, fence.here(),
          v_started, serial, fence.serial_max(serial))
        on duplicate key update boot = p_boot, stale = false, carried = values(carried),
          number = p_number, at_lock = null, at_shown = null, at_needed = null,
          server = values(server), started = v_started, serial_min = serial,
          serial_max = values(serial_max);
    end if;
    if p_number <> 0 and v_base is not null and not replaces then
      call fence.complete_list(p, v_place);
    end if;
    set i = 1;
    while i <= n and p_number <> 0 do
      set v_lock = fence.nth(locks, i, '\n'), v_token = fence.nth_token(tokens, i), found = 0;
      if v_base is not null and not replaces then
        select count(*) into found from fence.held h where h.connection = p and h.lck = v_lock;
      end if;
      if found = 0 then
        set v_place = v_place + 1;
        insert into fence.listed values (p, v_place, v_lock) on duplicate key update lck = v_lock;
      end if;
      insert into fence.held (connection, lck, token, binding) values (p, v_lock, v_token, binds)
        on duplicate key update token = v_token, binding = binding or binds;
      set i = i + 1;
    end while;
    set answer = if(closes, 'advanced', 'ok');
  end work;
  -- Raise the marks although older holders remain, so that no session can be admitted with a lower
  -- token, and their gateways learn of the successor.
  set i = 1;
  while i <= n and checked and answer = 'busy' do
    update fence.hw h set h.token = fence.nth_token(tokens, i), h.seen_era = v_era
     where h.lck = fence.nth(locks, i, '\n') and h.token < fence.nth_token(tokens, i);
    set i = i + 1;
  end while;
  commit;
  select answer, v_lock as at_lock, v_token as at_shown, v_needed as at_needed, v_era as era,
    awaits_release and checked as awaits_release;
end
//
/* f0df9d970151f123ea2a36391afd15cb */ /*M! do 0 */ /*!80000 drop procedure if exists fence.admit */
//
create /*M! or replace */ definer = fence_owner@localhost procedure fence.admit(
    locks varbinary(16500), tokens varbinary(1400), n int, p bigint unsigned, p_boot bigint,
    p_number bigint, wait_s int)
  modifies sql data sql security definer comment 'f0df9d970151f123ea2a36391afd15cb'
  call fence.advance(locks, tokens, n, p, p_boot, p_number, wait_s, false)
//
/* dee9514f67470cafc95de2baa055a043 */ /*M! do 0 */ /*!80000 drop procedure if exists fence.admit_more */
//
create /*M! or replace */ definer = fence_owner@localhost procedure fence.admit_more(
    locks varbinary(16500), tokens varbinary(1400), n int, p bigint unsigned, p_boot bigint,
    p_number bigint, wait_s int)
  modifies sql data sql security definer comment 'dee9514f67470cafc95de2baa055a043'
  call fence.advance(locks, tokens, n, p, p_boot, p_number, wait_s, true)
//
/* 87fae76b9912f5e7db5fac28a9723199 */ /*M! do 0 */ /*!80000 drop procedure if exists fence.is_writing */
//
create /*M! or replace */ definer = fence_owner@localhost procedure fence.is_writing(p bigint unsigned)
  modifies sql data sql security definer comment '87fae76b9912f5e7db5fac28a9723199'
begin
  declare found int;
  declare is_locked boolean default false;
  -- Detect the row lock by its timeout error. With SKIP LOCKED, MariaDB 10.11 fails on a row that
  -- it finds by its primary key.
  declare continue handler for 1205 /*!80000 , 3572 */ set is_locked = true;
  /*M! set session innodb_lock_wait_timeout = 0; */
  set transaction isolation level read committed;
  start transaction;
  select count(*) into found from fence.session s where s.connection = p
    for update /*!80000 nowait */;
  commit;
  select is_locked;
end
//
/* 980aff0d800f2f2555567553704d7d1c */ /*M! do 0 */ /*!80000 drop procedure if exists fence.evict */
//
create /*M! or replace */ definer = fence_owner@localhost procedure fence.evict(
    locks varbinary(16500), tokens varbinary(1400), n int, waiter bigint unsigned)
  modifies sql data sql security definer comment '980aff0d800f2f2555567553704d7d1c'
begin
  declare ended int default 0;
  declare i, found int;
  declare no_more, spared, is_gone boolean default false;
  declare v bigint unsigned;
  declare own varchar(128) default substring_index(user(), '@', 1);
  /*!80000 declare lockers cursor for
    select distinct t.processlist_id
      from performance_schema.metadata_locks m
      join performance_schema.threads t on t.thread_id = m.owner_thread_id
     where m.object_schema = 'fence' and m.object_name = 'session'
       and m.lock_status = 'GRANTED' and m.lock_type = 'SHARED_NO_READ_WRITE'; */
  declare blockers cursor for
    select distinct b.trx_mysql_thread_id
      from /*M! information_schema.innodb_lock_waits w */
           /*!80000 (select l.requesting_engine_transaction_id as requesting_trx_id,
             l.blocking_engine_transaction_id as blocking_trx_id
             from performance_schema.data_lock_waits l
             union select r.trx_id, b.trx_id from information_schema.innodb_trx r
             join information_schema.innodb_trx b on b.trx_lock_structs > 0
             join fence.held h on h.connection = b.trx_mysql_thread_id
            where not @@performance_schema) w */
      join information_schema.innodb_trx r on r.trx_id = w.requesting_trx_id
      join information_schema.innodb_trx b on b.trx_id = w.blocking_trx_id
      join information_schema.processlist pr on pr.id = b.trx_mysql_thread_id
     where r.trx_mysql_thread_id = waiter and pr.user <> own
       -- The process list shows a connection that runs a routine under the routine's definer. So a
       -- blocker named fence_owner belongs to a gateway and is spared, unless it has tickets in
       -- fence.session.
       and (pr.user <> 'fence_owner'
         or exists (select 1 from fence.session s where s.connection = pr.id));
  declare continue handler for not found set no_more = true;
  set @fence_ended = null;
  set transaction isolation level read committed;
  start transaction;
  -- In MySQL, LOCK TABLES .. WRITE on a guarded table locks fence.session as well, for readers too.
  /*!80000 open lockers;
  each_locker: loop
    fetch lockers into v;
    if no_more then leave each_locker; end if;
    -- Until an era has begun, the rows name the connections of another run or server.
    select count(*) into found from fence.held h where h.connection = v
       and (select e.boot from fence.era e order by e.one desc limit 1)
         = (select b.nonce from fence.boot b order by b.one desc limit 1);
    set i = 1, spared = found > 0;
    while i <= n and spared do
      select count(*) into found from fence.held h where h.connection = v
        and h.lck = fence.nth(locks, i, '\n') and h.token < fence.nth_token(tokens, i);
      set i = i + 1, spared = found = 0;
    end while;
    if not spared then
      call fence.note_ended(v, true);
      call fence.end_connection(v, is_gone);
      set ended = ended + 1;
    end if;
  end loop;
  close lockers;
  set no_more = false; */
  open blockers;
  each_one: loop
    fetch blockers into v;
    if no_more then leave each_one; end if;
    -- Count the rows in separate SELECT statements, because a subquery within SET would lock the
    -- rows that it reads.
    select count(*) into found from fence.session s
      join fence.boot b on b.one = fence.latest() and b.nonce = s.boot
     where s.connection = v and not s.stale and b.server = fence.here();
    set i = 1, spared = found > 0;
    while i <= n and spared do
      select count(*) into found from fence.held h where h.connection = v
        and h.lck = fence.nth(locks, i, '\n') and h.token < fence.nth_token(tokens, i);
      set i = i + 1, spared = found = 0;
    end while;
    if not spared then
      call fence.note_ended(v, true);
      call fence.end_connection(v, is_gone);
      set ended = ended + 1;
    end if;
  end loop;
  close blockers;
  commit;
  select ended, @fence_ended as holders;
end
//
/* b8ebc6072a2f4af5da2298aae7f1c80b */ /*M! do 0 */ /*!80000 drop procedure if exists fence.clear_way */
//
create /*M! or replace */ definer = fence_owner@localhost procedure fence.clear_way(
    waiter bigint unsigned, gave_up boolean)
  no sql sql security definer comment 'b8ebc6072a2f4af5da2298aae7f1c80b'
  select 0 as ended, null as holders
//
/* 355bb212ef45993ac4d073a49b3a5772 */ /*M! do 0 */ /*!80000 drop procedure if exists fence.give_back */
//
create /*M! or replace */ definer = fence_owner@localhost procedure fence.give_back(
    p bigint unsigned, p_boot bigint, p_number bigint, skip boolean)
  modifies sql data sql security definer comment '355bb212ef45993ac4d073a49b3a5772'
begin
  declare v_base bigint;
  set session innodb_lock_wait_timeout = 1;
  set transaction isolation level read committed;
  start transaction;
  if skip then
    begin
      declare exit handler for 1205 /*!80000 , 3572 */ begin end;
      /*M! set session innodb_lock_wait_timeout = 0; */
      select s.number into v_base from fence.session s
       where s.connection = p and s.boot = p_boot and s.number <= p_number
         for update /*!80000 nowait */;
    end;
  else
    select s.number into v_base from fence.session s
     where s.connection = p and s.boot = p_boot and s.number <= p_number for update;
  end if;
  if v_base is not null then
    delete from fence.session where connection = p;
    call fence.drop_tickets(p, v_base);
  end if;
  commit;
  select 1;
end
//
/* 5e5bbbd8e3079852677733e501c015b8 */ /*M! do 0 */ /*!80000 drop procedure if exists fence.retire */
//
create /*M! or replace */ definer = fence_owner@localhost procedure fence.retire(
    p bigint unsigned, p_boot bigint)
  modifies sql data sql security definer comment '5e5bbbd8e3079852677733e501c015b8'
begin
  declare i, found int default 0;
  declare own varchar(128) default substring_index(user(), '@', 1);
  declare is_gone boolean;
  select count(*) into found from fence.boot b
   where b.one = fence.latest() and b.nonce = p_boot and b.started = fence.started()
     and b.server = fence.here();
  while found > 0 and i < 2000 do
    select count(*) into found from information_schema.processlist pr
     where pr.id = p and pr.user in (own, 'fence_owner');
    if found > 0 then
      if i = 0 then call fence.end_connection(p, is_gone); end if;
      do sleep(0.001);
      set i = i + 1;
    end if;
  end while;
  select i < 2000;
end
//
/* 56f34ebe66132803cae1858c47b12932 */ /*M! do 0 */ /*!80000 drop procedure if exists fence.is_behind */
//
create /*M! or replace */ definer = fence_owner@localhost procedure fence.is_behind(
    p_lock varbinary(256), p_token bigint)
  reads sql data sql security definer comment '56f34ebe66132803cae1858c47b12932'
begin
  set transaction isolation level read committed;
  select exists (select 1 from fence.hw h where h.lck = p_lock and h.drained < p_token);
end
//
/* ea1b00fb698fbac5e7d3ccb658c34923 */ /*M! do 0 */ /*!80000 drop procedure if exists fence.vouch_for */
//
create /*M! or replace */ definer = fence_owner@localhost procedure fence.vouch_for(
    p bigint unsigned, account varbinary(2000), scramble varbinary(64), certificate blob)
  reads sql data sql security definer comment 'ea1b00fb698fbac5e7d3ccb658c34923'
begin
  /*M! declare hash varbinary(200);
  declare v_plugin, v_text varchar(300);
  select u.plugin, u.authentication_string into v_plugin, v_text
    from information_schema.processlist pr join mysql.user u on u.user in (pr.user, '')
   where pr.id = p and u.is_role = 'N' and cast(concat(u.user, '@', u.host) as binary) = account;
  if v_plugin = 'mysql_native_password' then
    set hash = unhex(substring(v_text, 2));
  elseif v_plugin = 'ed25519' then
    set hash = from_base64(concat(v_text, '='));
  elseif v_plugin = 'parsec' then
    set hash = concat(cast(left(v_text, 1) as binary), char(conv(substring(v_text, 2, 1), 36, 10)),
      from_base64(substring(v_text, 4, 24)), from_base64(concat(substring(v_text, 29), '=')));
  end if;
  select upper(sha2(concat(hash, scramble, unhex(sha2(certificate, 256))), 256)); */
  /*!80000 select null; */
end
//
/* 3445b8c26ef723c919f9b7661d6339f4 */ /*M! do 0 */ /*!80000 drop procedure if exists fence.vouch */
//
create /*M! or replace */ definer = fence_owner@localhost procedure fence.vouch(
    p bigint unsigned, scramble varbinary(64), certificate blob)
  reads sql data sql security definer comment '3445b8c26ef723c919f9b7661d6339f4'
begin
  /*M! declare hash varbinary(100);
  select if(u.plugin = 'mysql_native_password', unhex(substring(u.authentication_string, 2)), null)
    into hash
    from information_schema.processlist pr
    join mysql.user u on u.user = pr.user and substring_index(pr.host, ':', 1) like u.host
   where pr.id = p and u.is_role = 'N'
   order by u.host like '%\%%', length(u.host) desc limit 1;
  select upper(sha2(concat(hash, scramble, unhex(sha2(certificate, 256))), 256)); */
  /*!80000 select null; */
end
//
/* 98aa6dfbf183ca61b2cb63f5d983baaf */ /*M! do 0 */ /*!80000 drop procedure if exists fence.highest */
//
create /*M! or replace */ definer = fence_owner@localhost procedure fence.highest()
  reads sql data sql security definer comment '98aa6dfbf183ca61b2cb63f5d983baaf'
begin
  select greatest(f.floor, coalesce((select max(h.token) from fence.hw h), 0))
    from fence.floor f where f.one = 1;
end
//
/* 6dd58739bdb45dcbafa803794f3c133c */ /*M! do 0 */ /*!80000 drop procedure if exists fence.marks */
//
create /*M! or replace */ definer = fence_owner@localhost procedure fence.marks(most int)
  reads sql data sql security definer comment '6dd58739bdb45dcbafa803794f3c133c'
begin
  select cast(h.lck as char character set utf8mb4) as lck, h.token, h.drained,
         count(case when not s.stale then s.connection end) as sessions,
         count(case when s.stale then s.connection end) as stale_sessions
    from fence.hw h
    left join fence.held d on d.lck = h.lck
    left join (fence.session s join fence.boot b on b.one = fence.latest() and b.nonce = s.boot
      join information_schema.processlist pr on pr.id = s.connection)
      on s.connection = d.connection
   where h.token > 0
   group by h.lck, h.token, h.drained order by h.lck limit most;
end
//
/* f5704a87cde97d1b3699a2ad48c811d2 */ /*M! do 0 */ /*!80000 drop function if exists fence.refuse */
//
create /*M! or replace */ definer = fence_owner@localhost function fence.refuse(
    code char(5), told varchar(128) character set utf8mb4, in_schema varchar(64),
    in_table varchar(64)) returns int
  no sql sql security definer comment 'f5704a87cde97d1b3699a2ad48c811d2'
begin
  case code
    when 'FN001' then signal sqlstate 'FN001' set mysql_errno = 1644, message_text = told,
      schema_name = in_schema, table_name = in_table;
    when 'FN002' then signal sqlstate 'FN002' set mysql_errno = 1644, message_text = told,
      schema_name = in_schema, table_name = in_table;
    else signal sqlstate 'FN004' set mysql_errno = 1644, message_text = told,
      schema_name = in_schema, table_name = in_table;
  end case;
  return 1;
end
//
/* 36891483d8c085ee832bc16dbb0c0278 */ /*M! do 0 */ /*!80000 drop function if exists fence.stop */
//
create /*M! or replace */ definer = fence_owner@localhost function fence.stop() returns int
  no sql sql security definer comment '36891483d8c085ee832bc16dbb0c0278'
begin
  kill query connection_id();
  return 1;
end
//
/* 1363945fc19d3915e26163bb9d2561f4 */ /*M! do 0 */ /*!80000 drop function if exists fence.may_keep_row */
//
create /*M! or replace */ definer = fence_owner@localhost function fence.may_keep_row() returns boolean
  no sql sql security definer comment '1363945fc19d3915e26163bb9d2561f4'
  return /*M! @@in_transaction and not @@unique_checks and not @@foreign_key_checks */
    /*!80000 false */
//
/* b7c368f3c5c9ca7db45b0f5527b51c5d */ /*M! do 0 */ /*!80000 drop function if exists fence.disconnect */
//
create /*M! or replace */ definer = fence_owner@localhost function fence.disconnect() returns int
  no sql sql security definer comment 'b7c368f3c5c9ca7db45b0f5527b51c5d'
begin
  kill connection connection_id();
  return 1;
end
//
drop procedure if exists fence.take_over
//
create procedure fence.take_over(
    in_schema varchar(64), in_table varchar(64), in_trigger varchar(64))
  modifies sql data sql security invoker
begin
  declare elsewhere varchar(64);
  select max(g.event_object_table) into elsewhere from information_schema.triggers g
   where g.trigger_schema = in_schema and g.trigger_name = in_trigger
     and g.event_object_table <> in_table;
  if elsewhere is not null then
    /*M! execute immediate concat('drop trigger `', replace(in_schema, '`', '``'), '`.`',
      replace(in_trigger, '`', '``'), '`'); */
    select concat(in_schema, '.', elsewhere, ' had the guard of ', in_table,
      ' and has none any more: drop it, or add a guard rule for it') as note;
  end if;
end
//
/* 81e90e2766fd0c069c5d93d79f2dc5cc */ /*M! do 0 */ /*!80000 drop procedure if exists fence.admit_many */
//
create /*M! or replace */ definer = fence_owner@localhost procedure fence.admit_many(
    requests blob, p_boot bigint)
  modifies sql data sql security definer comment '81e90e2766fd0c069c5d93d79f2dc5cc'
begin
  declare answers varbinary(255) default '';
  declare answer binary(1);
  declare at int default 1;
  declare line_end, found int;
  declare p, v_serial_max bigint unsigned;
  declare serial bigint unsigned default uuid_short();
  declare p_number, v_token, v_started, v_era, v_horizon, v_floor bigint;
  declare m_token, m_drained, m_seen, v_older, v_lowest, v_base, v_boot bigint;
  declare v_lock varbinary(256);
  declare v_server varbinary(300);
  declare v_marks, v_made datetime;
  declare is_this_start, awaits_release boolean;
  set session innodb_lock_wait_timeout = /*M! 0 */ /*!80000 1 */,
    session lock_wait_timeout = /*M! 0 */ /*!80000 1 */, session time_zone = '+00:00';
  set transaction isolation level read committed;
  start transaction;
  work: begin
    -- Roll back the whole batch if another transaction holds a database lock that the batch needs,
    -- or another gateway has inserted the same mark.
    declare exit handler for 1062, 1205, 1213 /*!80000 , 3572 */ begin
      rollback;
      set answers = '';
    end;

    -- Check, as fence.whole does, that no marks were lost in this era. The share locks keep the
    -- floor and the era unchanged until the commit, so no mark that this batch needs can be
    -- removed.
    select b.started, b.marks, b.server,
           b.nonce = p_boot and b.server = concat(@@hostname, ':', @@port, '/', @@global.server_id)
      into v_started, v_marks, v_server, is_this_start
      from fence.boot b order by b.one desc limit 1;
    select e.era, e.horizon, is_this_start and e.boot = p_boot into v_era, v_horizon, is_this_start
      from fence.era e order by e.one desc limit 1;
    if is_this_start is not true then leave work; end if;
    select f.floor into v_floor from fence.floor f, fence.hw h, fence.held d
     where f.one = 1 and h.lck = '' and h.seen_era = v_era and d.connection = 0 and d.lck = ''
      /*M! lock in share mode */ /*!80000 for share nowait */;
    if v_floor is null then leave work; end if;
    select t.create_time into v_made
      from information_schema.tables t where t.table_schema = 'fence' and t.table_name = 'hw';
    if not v_made <=> v_marks then
      select fence.whole() into found;
      if found is null then leave work; end if;
    end if;
    set v_serial_max = fence.serial_max(serial);

    while at < length(requests) do
      set line_end = locate('\n', requests, at + 60);
      if line_end = 0 then leave work; end if;
      set p = cast(substring(requests, at, 20) as unsigned),
        p_number = cast(substring(requests, at + 20, 20) as signed),
        v_token = cast(substring(requests, at + 40, 20) as signed),
        v_lock = substring(requests, at + 60, line_end - at - 60), at = line_end + 1, answer = '-';
      select max(number), max(boot) into v_base, v_boot from fence.session where connection = p
        for update /*!80000 nowait */;
      request: begin
        if v_lock = '' then
          if v_boot = p_boot and v_base <= p_number then
            delete from fence.session where connection = p;
            call fence.drop_tickets(p, v_base);
          end if;
          set answer = 'o';
          leave request;
        end if;

        set m_token = null, m_drained = 0, m_seen = 0;
        select token, drained, seen_era into m_token, m_drained, m_seen
          from fence.hw where lck = v_lock for update /*!80000 nowait */;
        if v_token < v_floor or v_token < m_token or (m_seen <> v_era and v_token <= v_horizon) then
          leave request;
        end if;
        -- No lower token can be registered while the mark's row is locked, so a non-locking read
        -- finds all lower tokens.
        call fence.find_older(v_lock, m_drained, v_token, v_older);
        set v_lowest = null, awaits_release = false;
        if v_older is not null then
          select min(h.token), max(h.binding) into v_lowest, awaits_release
            from fence.held h force index (held_lock)
           where h.lck = v_lock and h.token = v_older and h.connection + 0 <> p;
        end if;
        if awaits_release then
          leave request;
        elseif m_token is null then
          insert into fence.hw values (v_lock, v_token, v_token, v_era);
        elseif m_drained <> v_token or m_seen <> v_era then
          update fence.hw set token = v_token, drained = v_token, seen_era = v_era
           where lck = v_lock;
        end if;
        set answer = if(m_token > 0 and m_token < v_token, 'a', 'o');

        insert into fence.session
            (connection, boot, stale, carried, number, server, started, serial_min, serial_max)
          values (p, p_boot, false, concat('\n', v_lock, '\n'), p_number, v_server, v_started,
            serial, v_serial_max)
          on duplicate key update boot = p_boot, stale = false, carried = values(carried),
            number = p_number, at_lock = null, at_shown = null, at_needed = null,
            server = v_server, started = v_started, serial_min = serial, serial_max = v_serial_max;
        if v_base is not null then call fence.drop_tickets(p, v_base); end if;
        insert into fence.listed values (p, 1, v_lock) on duplicate key update lck = v_lock;
        insert into fence.held (connection, lck, token, binding)
          values (p, v_lock, v_token, fence.is_binding(p_number));

        if v_lowest < v_token then
          /*!80000 select count(*) into found
            from fence.held h force index (held_lock)
            straight_join fence.session s force index (primary)
              on h.connection = s.connection and h.lck = v_lock and h.token = v_older
           where not s.stale for update nowait; */
          update fence.held h force index (held_lock)
            straight_join fence.session s force index (primary)
              on h.connection = s.connection and h.lck = v_lock and h.token = v_older
             set s.stale = true, s.at_lock = v_lock, s.at_shown = h.token, s.at_needed = v_token
           where not s.stale;
        end if;
      end request;
      set answers = concat(answers, answer);
    end while;
  end work;
  commit;
  select answers;
end
//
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
/* 4b37af2fdceaf34a98bfabd654b79626 */ /*M! do 0 */ /*!80000 drop procedure if exists fence.overtaken */
//
create /*M! or replace */ definer = fence_owner@localhost procedure fence.overtaken(requests mediumtext)
  reads sql data sql security definer comment '4b37af2fdceaf34a98bfabd654b79626'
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
/* 28319146ea74d8ae79edb011af2f9395 */ /*M! do 0 */ /*!80000 drop procedure if exists fence.marks_after */
//
create /*M! or replace */ definer = fence_owner@localhost procedure fence.marks_after(
    p_lock varbinary(256), most int)
  reads sql data sql security definer comment '28319146ea74d8ae79edb011af2f9395'
begin
  select h.lck, h.token from fence.hw h where h.lck > p_lock order by h.lck limit most;
end
//
/* dba056fd0b66c11a5d459029d6f34448 */ /*M! do 0 */ /*!80000 drop procedure if exists fence.raise_horizon */
//
create /*M! or replace */ definer = fence_owner@localhost procedure fence.raise_horizon(p_token bigint)
  modifies sql data sql security definer comment 'dba056fd0b66c11a5d459029d6f34448'
begin
  declare lowest, latest, v_one, v_boot, v_horizon, v_rows, is_installed bigint;
  declare v_era bigint default fence.fresh();
  set session innodb_lock_wait_timeout = 1, session lock_wait_timeout = 1,
    session time_zone = '+00:00';
  set transaction isolation level read committed;
  start transaction;
  select f.floor into lowest from fence.floor f where f.one = 1 for update;
  select fence.whole() into latest;
  select e.one, e.boot, e.horizon into v_one, v_boot, v_horizon
    from fence.era e join fence.boot b on b.nonce = e.boot
   where b.one = latest order by e.one desc limit 1;
  select count(*) = 2 into is_installed from information_schema.tables t
   where t.table_schema = 'fence' and (t.table_name = 'era' and t.engine = 'InnoDB'
     or t.table_name = 'floor' and t.table_comment = 'lockd fence, version 8');
  if v_horizon is not null and is_installed then
    set v_horizon = greatest(v_horizon, p_token);
    update fence.hw set seen_era = v_era where lck = '';
    -- The first two rows of fence.era for a server start may come from an earlier version's
    -- in-memory table, and so be missing on a replica. Sweeps therefore insert a third row, and
    -- update only that.
    select count(*) into v_rows from fence.era e where e.boot = v_boot;
    if v_rows < 3 then
      insert into fence.era (boot, era, horizon) values (v_boot, v_era, v_horizon);
    else
      update fence.era set era = v_era, horizon = v_horizon where one = v_one;
    end if;
  end if;
  commit;
  select 1;
end
//
/* 71ebadad843c20e2d65971691473d97d */ /*M! do 0 */ /*!80000 drop procedure if exists fence.remove_marks */
//
create /*M! or replace */ definer = fence_owner@localhost procedure fence.remove_marks(marks blob)
  modifies sql data sql security definer comment '71ebadad843c20e2d65971691473d97d'
begin
  declare at int default 1;
  declare removed, line_end, found int default 0;
  declare v_lock varbinary(256);
  declare v_token, v_era, v_horizon bigint;
  set session innodb_lock_wait_timeout = /*M! 0 */ /*!80000 1 */, session lock_wait_timeout = 1;
  set transaction isolation level read committed;
  start transaction;
  -- The share lock keeps the era from changing until the commit.
  select h.seen_era into v_era from fence.hw h where h.lck = '' lock in share mode;
  select e.horizon into v_horizon from fence.era e
   where e.one = (select max(one) from fence.era) and e.era = v_era;
  each_mark: while at < length(marks) do
    set line_end = locate('\n', marks, at + 20);
    if line_end = 0 then leave each_mark; end if;
    set v_token = cast(substring(marks, at, 20) as signed),
      v_lock = substring(marks, at + 20, line_end - at - 20), at = line_end + 1;
    begin
      declare exit handler for 1205 /*!80000 , 3572 */
        -- With innodb_rollback_on_timeout, a lock timeout rolls back the whole transaction and
        -- releases the share lock on the era, so stop and report that no marks were removed.
        if @@innodb_rollback_on_timeout then set removed = 0, at = length(marks); end if;
      /*!80000 select count(*) into found from fence.hw where lck = v_lock for update nowait; */
      delete from fence.hw
       where lck = v_lock and token = v_token
         and seen_era <> v_era and token <= v_horizon
         and not exists (select 1 from fence.held d where d.lck = v_lock);
      set removed = removed + row_count();
    end;
  end while;
  commit;
  select removed;
end
//
/* ebc714eccdc181a6761066d7b9d8220a */ /*M! do 0 */ /*!80000 drop procedure if exists fence.remove_orphans */
//
create /*M! or replace */ definer = fence_owner@localhost procedure fence.remove_orphans()
  modifies sql data sql security definer comment 'ebc714eccdc181a6761066d7b9d8220a'
begin
  declare found int;
  declare v bigint unsigned;
  declare no_more boolean default false;
  declare has_process boolean;
  declare orphans cursor for
    select s.connection from fence.session s
     where s.connection not in (select pr.id from information_schema.processlist pr);
  declare continue handler for not found set no_more = true;
  set session innodb_lock_wait_timeout = /*M! 0 */ /*!80000 1 */, session lock_wait_timeout = 1;
  -- Without PROCESS, live holders would lose the registrations by which successors end them.
  call fence.test_process(has_process);
  open orphans;
  each_one: loop
    fetch orphans into v;
    if no_more or not has_process then leave each_one; end if;
    -- Check again that the connection has ended, because the cursor may have read the process list
    -- before the connection was opened.
    select count(*) into found from information_schema.processlist pr where pr.id = v;
    if found > 0 then iterate each_one; end if;
    set transaction isolation level read committed;
    start transaction;
    begin
      declare exit handler for 1205 /*!80000 , 3572 */ rollback;
      select count(*) into found from fence.session where connection = v
        for update /*!80000 nowait */;
      delete from fence.session where connection = v;
      delete from fence.held where connection = v;
      delete from fence.listed where connection = v;
      delete from fence.added where connection = v;
    end;
    commit;
  end loop;
  close orphans;
  select 1;
end
//
/* 3ffaf3abd499c1446a28d93c819782e0 */ /*M! do 0 */ /*!80000 drop procedure if exists fence.look_at_server */
//
create /*M! or replace */ definer = fence_owner@localhost procedure fence.look_at_server()
  reads sql data sql security definer comment '3ffaf3abd499c1446a28d93c819782e0'
begin
  select version(), @@port,
         (select t.table_comment from information_schema.tables t
           where t.table_schema = 'fence' and t.table_name = 'floor'),
         (select group_concat(concat(t.table_name, ' ', t.engine) order by t.table_name)
            from information_schema.tables t where t.table_schema = 'fence'),
         /*M! (select count(*) from information_schema.processlist pr
           where pr.user = 'system user' and pr.command like 'Slave%') */
         /*!80000 (select count(*) from performance_schema.replication_connection_status c
           where c.service_state = 'ON') */,
         /*M! (select count(*) from information_schema.global_variables g
           where g.variable_name = 'WSREP_ON' and g.variable_value = 'ON') */
         /*!80000 (select count(*) from performance_schema.replication_group_members m
           where m.member_state <> 'OFFLINE') */,
         @@log_bin and @@global.binlog_format = 'STATEMENT';
end
//
/* 6d849de40f9d723f595e21225a7793a5 */ /*M! do 0 */ /*!80000 drop procedure if exists fence.look_at_rights */
//
create /*M! or replace */ definer = fence_owner@localhost procedure fence.look_at_rights(
    in_schema varchar(64), in_table varchar(64), wanted varchar(400))
  reads sql data sql security definer comment '6d849de40f9d723f595e21225a7793a5'
begin
  select held.grantee, held.scope,
         group_concat(distinct held.privilege_type order by held.privilege_type separator ', ')
    from (
      select u.grantee, '*.*' as scope, u.privilege_type from information_schema.user_privileges u
      /*M! union all
      select o.grantee, '*.*', o.privilege_type from (select quote(r.user) as grantee,
          convert(p.name using utf8mb3) collate utf8mb3_bin as privilege_type
        from mysql.global_priv r
        join (select 1 as place, 'INSERT' as name union select 2, 'UPDATE'
          union select 3, 'DELETE' union select 4, 'CREATE' union select 5, 'DROP'
          union select 13, 'ALTER' union select 15, 'SUPER'
          union select 16, 'CREATE TEMPORARY TABLES' union select 18, 'EXECUTE'
          union select 23, 'CREATE ROUTINE' union select 24, 'ALTER ROUTINE'
          union select 27, 'TRIGGER' union select 29, 'DELETE HISTORY'
          union select 30, 'SET USER' union select 37, 'BINLOG REPLAY') p
          on cast(json_value(r.priv, '$.access') as unsigned) >> p.place & 1
       where r.priv regexp '"is_role": ?true') o */
      union all
      select s.grantee, concat('`', s.table_schema, '`.*'), s.privilege_type
        from information_schema.schema_privileges s
       where in_schema like s.table_schema
      union all
      select t.grantee, concat('`', t.table_schema, '`.`', t.table_name, '`'), t.privilege_type
        from information_schema.table_privileges t
       where t.table_schema = in_schema and (t.table_name = in_table or in_table = '')
    ) held
   where find_in_set(held.privilege_type, wanted)
     and held.grantee <> '''fence_owner''@''localhost'''
   group by held.grantee, held.scope order by held.grantee, held.scope;
end
//
/* a93b091c203fa523e91a7788e62a0ea1 */ /*M! do 0 */ /*!80000 drop procedure if exists fence.look_at_table_rights */
//
create /*M! or replace */ definer = fence_owner@localhost procedure fence.look_at_table_rights(
    requests mediumtext, wanted varchar(400))
  reads sql data sql security definer comment 'a93b091c203fa523e91a7788e62a0ea1'
begin
  select granted.grantee, granted.scope, granted.rights, r.position
    from (
      select held.grantee, held.scope, held.pattern, held.in_schema, held.in_table, group_concat(
               distinct held.privilege_type order by held.privilege_type separator ', ') as rights
        from (
          select u.grantee, '*.*' as scope, u.privilege_type, '%' as pattern, null as in_schema,
                 null as in_table
            from information_schema.user_privileges u
          /*M! union all
          select o.grantee, '*.*', o.privilege_type, '%', null, null from (select quote(r.user) as grantee,
          convert(p.name using utf8mb3) collate utf8mb3_bin as privilege_type
        from mysql.global_priv r
        join (select 1 as place, 'INSERT' as name union select 2, 'UPDATE'
          union select 3, 'DELETE' union select 4, 'CREATE' union select 5, 'DROP'
          union select 13, 'ALTER' union select 15, 'SUPER'
          union select 16, 'CREATE TEMPORARY TABLES' union select 18, 'EXECUTE'
          union select 23, 'CREATE ROUTINE' union select 24, 'ALTER ROUTINE'
          union select 27, 'TRIGGER' union select 29, 'DELETE HISTORY'
          union select 30, 'SET USER' union select 37, 'BINLOG REPLAY') p
          on cast(json_value(r.priv, '$.access') as unsigned) >> p.place & 1
       where r.priv regexp '"is_role": ?true') o */
          union all
          select s.grantee, concat('`', s.table_schema, '`.*'), s.privilege_type, s.table_schema,
                 null, null
            from information_schema.schema_privileges s
          union all
          select t.grantee, concat('`', t.table_schema, '`.`', t.table_name, '`'),
                 t.privilege_type, null, t.table_schema, t.table_name
            from information_schema.table_privileges t
        ) held
       where find_in_set(held.privilege_type, wanted)
         and held.grantee <> '''fence_owner''@''localhost'''
       group by held.grantee, held.scope, held.pattern, held.in_schema, held.in_table
    ) granted
    join json_table(requests, '$[*]' columns (position for ordinality,
      in_schema varchar(64) character set utf8mb4 collate utf8mb4_bin path '$[0]',
      in_table varchar(64) character set utf8mb4 collate utf8mb4_bin path '$[1]')) r
      on r.in_schema like granted.pattern
      or r.in_schema = granted.in_schema and r.in_table = granted.in_table
   order by r.position, granted.grantee, granted.scope;
end
//
/* 4161f727c4fb736eae444c756f6b1f95 */ /*M! do 0 */ /*!80000 drop procedure if exists fence.look_at_guarded */
//
create /*M! or replace */ definer = fence_owner@localhost procedure fence.look_at_guarded()
  reads sql data sql security definer comment '4161f727c4fb736eae444c756f6b1f95'
begin
  select t.db, t.table_name from mysql.tables_priv t
   where t.user = 'fence_owner' and find_in_set('Trigger', t.table_priv) order by t.db, t.table_name;
end
//
/* 78f79b846baf6323e36667652c2fdff1 */ /*M! do 0 */ /*!80000 drop procedure if exists fence.look_at_table */
//
create /*M! or replace */ definer = fence_owner@localhost procedure fence.look_at_table(
    in_schema varchar(64) /*M! character set utf8mb3 collate utf8mb3_bin */, in_table varchar(64) /*M! character set utf8mb3 collate utf8mb3_bin */)
  reads sql data sql security definer comment '78f79b846baf6323e36667652c2fdff1'
begin
  declare v_engine, v_type varchar(64);
  select max(t.engine), max(t.table_type) into v_engine, v_type from information_schema.tables t
   where t.table_schema = in_schema and t.table_name = in_table;
  select v_engine, g.event_manipulation, g.action_statement, g.definer, g.action_timing, v_type,
         g.trigger_name
    from information_schema.triggers g
   where g.event_object_schema = in_schema and g.event_object_table = in_table
     and g.trigger_name like 'fenc%'
  union all select v_engine, null, null, null, null, v_type, null from dual
   where v_type is not null;
end
//
/* 84b2876a9b79de0900187de8558f60dd */ /*M! do 0 */ /*!80000 drop procedure if exists fence.look_at_schemas */
//
create /*M! or replace */ definer = fence_owner@localhost procedure fence.look_at_schemas(p_table varchar(64))
  reads sql data sql security definer comment '84b2876a9b79de0900187de8558f60dd'
begin
  select t.table_schema, exists (select 1 from fence.guarded g
      where g.in_schema = convert(t.table_schema using utf8mb4) collate utf8mb4_bin
        and g.in_table = p_table)
    from information_schema.tables t where t.table_name = p_table order by t.table_schema;
end
//
/* 3ee079458c57fab5e5a97de168471c42 */ /*M! do 0 */ /*!80000 drop procedure if exists fence.look_at_column */
//
create /*M! or replace */ definer = fence_owner@localhost procedure fence.look_at_column(
    in_schema varchar(64) /*M! character set utf8mb3 collate utf8mb3_bin */, in_table varchar(64) /*M! character set utf8mb3 collate utf8mb3_bin */, in_column varchar(64))
  reads sql data sql security definer comment '3ee079458c57fab5e5a97de168471c42'
begin
  select c.data_type, c.collation_name, c.column_type regexp '^((tiny|small|medium|big)?int|decimal|uuid|(var)?char|(tiny|medium|long)?text)([(][0-9,]+[)])?( unsigned)?$'
    from information_schema.columns c
   where c.table_schema = in_schema and c.table_name = in_table and c.column_name = in_column;
end
//
/* f9fd5267dc10bf3b17af0cd1e542cebd */ /*M! do 0 */ /*!80000 drop procedure if exists fence.look_at_logins */
//
create /*M! or replace */ definer = fence_owner@localhost procedure fence.look_at_logins()
  reads sql data sql security definer comment 'f9fd5267dc10bf3b17af0cd1e542cebd'
begin
  declare origin varchar(255) default substring_index(user(), '@', -1);
  select a.user, a.host, a.host <> '%' and a.has_no_password, a.by_socket, a.needs_tls,
         fence.excess(a.user) is not null
    from (/*M! select u.user, u.host,
        coalesce(json_value(u.priv, '$.authentication_string'), '') = ''
          and coalesce(json_value(u.priv, '$.plugin'), '')
            in ('', 'mysql_native_password', 'mysql_old_password') as has_no_password,
        u.priv like '%"unix_socket"%' as by_socket,
        u.priv regexp '"ssl_type": ?[1-3]' as needs_tls
        from mysql.global_priv u where u.priv not regexp '"(is_role|account_locked)": ?true' */
      /*!80000 select u.user, u.host,
        u.authentication_string = '' and u.plugin like '%password' as has_no_password,
        u.plugin = 'auth_socket' as by_socket, u.ssl_type <> '' as needs_tls
        from mysql.user u where u.account_locked = 'N' */) a
   where (a.has_no_password or a.by_socket or a.needs_tls)
     and cast(a.user as binary) <> cast(substring_index(user(), '@', 1) as binary)
     and (origin like convert(a.host using utf8mb4) collate utf8mb4_bin
       or origin = 'localhost' and a.host in ('127.0.0.1', '::1')
       or inet_aton(origin) & inet_aton(substring_index(a.host, '/', -1))
         = inet_aton(substring_index(a.host, '/', 1)) and a.host like '%/%')
   order by a.user, a.host;
end
//
/* 2fea41e8ee9f8ff6e8b20b7016bc25a7 */ /*M! do 0 */ /*!80000 drop procedure if exists fence.look_at_user */
//
create /*M! or replace */ definer = fence_owner@localhost procedure fence.look_at_user(p_user blob)
  reads sql data sql security definer comment '2fea41e8ee9f8ff6e8b20b7016bc25a7'
begin
  select count(*) > 0 from mysql.user u
   where cast(u.user as binary) = p_user /*M! and u.is_role = 'N' */;
end
//
/* 6fa1618cce8fa2bc21cc5e7e5879b30f */ /*M! do 0 */ /*!80000 drop procedure if exists fence.look_at_cascading */
//
create /*M! or replace */ definer = fence_owner@localhost procedure fence.look_at_cascading()
  reads sql data sql security definer comment '6fa1618cce8fa2bc21cc5e7e5879b30f'
begin
  /*M! select convert(cast(cast(substring_index(f.for_name, '/', 1) as binary)
           as char character set filename) using utf8mb4),
         convert(cast(cast(substring_index(f.for_name, '/', -1) as binary)
           as char character set filename) using utf8mb4),
         substring_index(f.id, '/', -1)
    from information_schema.innodb_sys_foreign f where f.type & 15 <> 0; */
  /*!80000 select r.constraint_schema, r.table_name, substring_index(r.constraint_name, '/', -1)
    from information_schema.referential_constraints r
   where not (r.delete_rule in ('RESTRICT', 'NO ACTION')
     and r.update_rule in ('RESTRICT', 'NO ACTION')); */
end
//
/* 1bc63dad7f96ceba0d6ed3575206af1b */ /*M! do 0 */ /*!80000 drop procedure if exists fence.look_at_keys */
//
create /*M! or replace */ definer = fence_owner@localhost procedure fence.look_at_keys(
    in_schema varchar(64) /*M! character set utf8mb3 collate utf8mb3_bin */, in_table varchar(64) /*M! character set utf8mb3 collate utf8mb3_bin */)
  reads sql data sql security definer comment '1bc63dad7f96ceba0d6ed3575206af1b'
begin
  /*M! select k.constraint_name, k.referenced_table_schema, k.referenced_table_name,
         group_concat(k.column_name, char(10), k.referenced_column_name separator '\n')
    from information_schema.key_column_usage k
   where k.table_schema = in_schema and k.table_name = in_table
     and k.referenced_table_name is not null
   group by k.constraint_name, k.referenced_table_schema, k.referenced_table_name; */
  /*!80000 select r.constraint_name, r.unique_constraint_schema, r.referenced_table_name,
         group_concat(k.column_name, char(10), k.referenced_column_name separator '\n')
    from information_schema.referential_constraints r
    left join information_schema.key_column_usage k
      on k.constraint_schema = r.constraint_schema and k.constraint_name = r.constraint_name
     and k.table_name = r.table_name
   where r.constraint_schema = in_schema and r.table_name = in_table
     and not (r.delete_rule in ('RESTRICT', 'NO ACTION')
       and r.update_rule in ('RESTRICT', 'NO ACTION'))
   group by r.constraint_name, r.unique_constraint_schema, r.referenced_table_name; */
end
//
/* 43326bf1485d21330b8b4faa5a4ea528 */ /*M! do 0 */ /*!80000 drop procedure if exists fence.look_at_many */
//
create /*M! or replace */ definer = fence_owner@localhost procedure fence.look_at_many(
    p_procedure varchar(64), requests mediumtext)
  reads sql data sql security definer comment '43326bf1485d21330b8b4faa5a4ea528'
begin
  declare v_done int default 0;
  declare v_request, v_schema, v_table, v_column text;
  while v_done < json_length(requests) do
    set v_request = json_extract(requests, concat('$[', v_done, ']'));
    set v_schema = json_unquote(json_extract(v_request, '$[0]'));
    set v_table = json_unquote(json_extract(v_request, '$[1]'));
    set v_column = json_unquote(json_extract(v_request, '$[2]'));
    if p_procedure = 'look_at_table' then
      call fence.look_at_table(v_schema, v_table);
    elseif p_procedure = 'look_at_column' then
      call fence.look_at_column(v_schema, v_table, v_column);
    elseif p_procedure = 'look_at_keys' then
      call fence.look_at_keys(v_schema, v_table);
    end if;
    set v_done = v_done + 1;
  end while;
end
//
/* 935e15c1dccd9ed145d7593468a62310 */ /*M! do 0 */ /*!80000 drop procedure if exists fence.check_column */
//
create /*M! or replace */ definer = fence_owner@localhost procedure fence.check_column(
    in_schema varchar(64) /*M! character set utf8mb3 collate utf8mb3_bin */, in_table varchar(64) /*M! character set utf8mb3 collate utf8mb3_bin */, in_column varchar(64))
  reads sql data sql security definer comment '935e15c1dccd9ed145d7593468a62310'
begin
  declare found, told varchar(300);
  select c.column_type into found from information_schema.columns c
   where c.table_schema = in_schema and c.table_name = in_table and c.column_name = in_column;
  if found is null or found not regexp '^((tiny|small|medium|big)?int|decimal|uuid|(var)?char|(tiny|medium|long)?text)([(][0-9,]+[)])?( unsigned)?$' then
    set told = left(concat('the lock of a row cannot be named by ', in_table, '.', in_column, ' (',
      coalesce(found, 'no column'), '): integers, decimal, uuid, char and text can name it'), 128);
    signal sqlstate '45000' set message_text = told;
  end if;
end
//
create table if not exists fence.cells (
  id varbinary(32) not null primary key
) engine = InnoDB
//
/* 5b02f4c485f5641bea4b41da844e4e41 */ /*M! do 0 */ /*!80000 drop procedure if exists fence.look_at_cells */
//
create /*M! or replace */ definer = fence_owner@localhost procedure fence.look_at_cells()
  reads sql data sql security definer comment '5b02f4c485f5641bea4b41da844e4e41'
  select c.id from fence.cells c order by c.id
//
/* 17287c0e60ef6d6ed32ec04ab8b32873 */ /*M! do 0 */ /*!80000 drop procedure if exists fence.record_cell */
//
create /*M! or replace */ definer = fence_owner@localhost procedure fence.record_cell(p_id varbinary(32))
  modifies sql data sql security definer comment '17287c0e60ef6d6ed32ec04ab8b32873'
begin
  set session innodb_lock_wait_timeout = 1;
  set transaction isolation level read committed;
  start transaction;
  insert into fence.cells values (p_id) on duplicate key update id = p_id;
  commit;
end
//
/* fc1c61f8ef7cb54a1ddeb886430596d0 */ /*M! do 0 */ /*!80000 drop procedure if exists fence.forget_cell */
//
create /*M! or replace */ definer = fence_owner@localhost procedure fence.forget_cell(p_id varbinary(32))
  modifies sql data sql security definer comment 'fc1c61f8ef7cb54a1ddeb886430596d0'
begin
  set transaction isolation level read committed;
  start transaction;
  delete from fence.cells where id = p_id;
  commit;
end
//
/*M! do 0 */ /*!80000 revoke connection_admin on *.* from fence_owner@localhost */
//
drop procedure if exists fence.check_kept
//
drop procedure if exists fence.look_at_cascades
//
drop procedure if exists fence.raise_floor
//
drop function if exists fence.is_keepable
//
drop function if exists fence.rules
//
/* f804b0de735b61cefeb01a224f95b3f8 */ /*M! do 0 */ /*!80000 drop procedure if exists fence.look_at_revision */
//
create /*M! or replace */ definer = fence_owner@localhost procedure fence.look_at_revision()
  reads sql data sql security definer comment 'f804b0de735b61cefeb01a224f95b3f8'
begin
  declare has_process boolean;
  call fence.test_process(has_process);
  select 5, /*M! false */ /*!80000 exists (select 1 from mysql.global_grants g
    where g.user = 'fence_owner' and g.host = 'localhost' and g.priv = 'CONNECTION_ADMIN') */,
    has_process;
end
//
drop procedure if exists fence.upgrade
//
create procedure fence.upgrade() modifies sql data sql security invoker
  if not exists (select 1 from information_schema.tables t where t.table_schema = 'fence'
      and t.table_name = 'floor' and t.table_comment = 'lockd fence, version 8') then
    alter table fence.floor comment = 'lockd fence, version 8';
  end if
//
call fence.upgrade()
//
drop procedure fence.upgrade
//
/*M! create user if not exists `fence_gateway`@'%' */ /*!80000 do 0 */
//
/*M! do 0 */ /*!80000 create user if not exists `fence_gateway`@'%' */
//
grant execute on procedure fence.admit to `fence_gateway`@'%'
//
grant execute on procedure fence.evict to `fence_gateway`@'%'
//
grant execute on procedure fence.clear_way to `fence_gateway`@'%'
//
grant execute on procedure fence.vouch to `fence_gateway`@'%'
//
grant execute on procedure fence.vouch_for to `fence_gateway`@'%'
//
grant execute on procedure fence.give_back to `fence_gateway`@'%'
//
/*M! do 0 */ /*!80000 grant xa_recover_admin on *.* to `fence_gateway`@'%' */
//
grant execute on procedure fence.begin_era to `fence_gateway`@'%'
//
grant execute on procedure fence.set_horizon to `fence_gateway`@'%'
//
grant execute on procedure fence.seed to `fence_gateway`@'%'
//
grant execute on procedure fence.retire to `fence_gateway`@'%'
//
grant execute on procedure fence.is_behind to `fence_gateway`@'%'
//
grant execute on procedure fence.marks to `fence_gateway`@'%'
//
grant execute on procedure fence.highest to `fence_gateway`@'%'
//
grant execute on procedure fence.look_at_server to `fence_gateway`@'%'
//
grant execute on procedure fence.look_at_rights to `fence_gateway`@'%'
//
grant execute on procedure fence.look_at_guarded to `fence_gateway`@'%'
//
grant execute on procedure fence.look_at_table to `fence_gateway`@'%'
//
grant execute on procedure fence.check_column to `fence_gateway`@'%'
//
grant execute on procedure fence.admit_more to `fence_gateway`@'%'
//
grant execute on procedure fence.is_writing to `fence_gateway`@'%'
//
grant execute on procedure fence.look_at_schemas to `fence_gateway`@'%'
//
grant execute on procedure fence.look_at_column to `fence_gateway`@'%'
//
grant execute on procedure fence.look_at_logins to `fence_gateway`@'%'
//
grant execute on procedure fence.look_at_user to `fence_gateway`@'%'
//
grant execute on procedure fence.admit_many to `fence_gateway`@'%'
//
grant execute on procedure fence.marks_after to `fence_gateway`@'%'
//
grant execute on procedure fence.raise_horizon to `fence_gateway`@'%'
//
grant execute on procedure fence.remove_marks to `fence_gateway`@'%'
//
grant execute on procedure fence.remove_orphans to `fence_gateway`@'%'
//
grant execute on procedure fence.look_at_keys to `fence_gateway`@'%'
//
grant execute on procedure fence.look_at_cascading to `fence_gateway`@'%'
//
grant execute on procedure fence.look_at_table_rights to `fence_gateway`@'%'
//
grant execute on procedure fence.look_at_many to `fence_gateway`@'%'
//
grant execute on procedure fence.end_abandoned to `fence_gateway`@'%'
//
grant execute on procedure fence.list_connections to `fence_gateway`@'%'
//
grant execute on procedure fence.end_older to `fence_gateway`@'%'
//
grant execute on procedure fence.overtaken to `fence_gateway`@'%'
//
grant execute on procedure fence.marks_of to `fence_gateway`@'%'
//
grant execute on procedure fence.newest_marks to `fence_gateway`@'%'
//
grant execute on procedure fence.look_at_revision to `fence_gateway`@'%'
//
grant execute on procedure fence.look_at_cells to `fence_gateway`@'%'
//
grant execute on procedure fence.record_cell to `fence_gateway`@'%'
//
drop procedure if exists fence.upgrade
//
create procedure fence.upgrade() modifies sql data sql security invoker
begin
  declare v_grant text;
  declare missing cursor for
    select concat('grant execute on procedure fence.', p.name, ' to ', quote(r.user), '@',
      quote(r.host))
      from mysql.user r join (select 0 as place, 'admit' as name
        union all select 1 as place, 'evict' as name
        union all select 2 as place, 'clear_way' as name
        union all select 3 as place, 'vouch' as name
        union all select 4 as place, 'vouch_for' as name
        union all select 5 as place, 'give_back' as name
        union all select 6 as place, 'begin_era' as name
        union all select 7 as place, 'set_horizon' as name
        union all select 8 as place, 'seed' as name
        union all select 9 as place, 'retire' as name
        union all select 10 as place, 'is_behind' as name
        union all select 11 as place, 'marks' as name
        union all select 12 as place, 'highest' as name
        union all select 13 as place, 'look_at_server' as name
        union all select 14 as place, 'look_at_rights' as name
        union all select 15 as place, 'look_at_guarded' as name
        union all select 16 as place, 'look_at_table' as name
        union all select 17 as place, 'check_column' as name
        union all select 18 as place, 'admit_more' as name
        union all select 19 as place, 'is_writing' as name
        union all select 20 as place, 'look_at_schemas' as name
        union all select 21 as place, 'look_at_column' as name
        union all select 22 as place, 'look_at_logins' as name
        union all select 23 as place, 'look_at_user' as name
        union all select 24 as place, 'admit_many' as name
        union all select 25 as place, 'marks_after' as name
        union all select 26 as place, 'raise_horizon' as name
        union all select 27 as place, 'remove_marks' as name
        union all select 28 as place, 'remove_orphans' as name
        union all select 29 as place, 'look_at_keys' as name
        union all select 30 as place, 'look_at_cascading' as name
        union all select 31 as place, 'look_at_table_rights' as name
        union all select 32 as place, 'look_at_many' as name
        union all select 33 as place, 'end_abandoned' as name
        union all select 34 as place, 'list_connections' as name
        union all select 35 as place, 'end_older' as name
        union all select 36 as place, 'overtaken' as name
        union all select 37 as place, 'marks_of' as name
        union all select 38 as place, 'newest_marks' as name
        union all select 39 as place, 'look_at_revision' as name
        union all select 40 as place, 'look_at_cells' as name
        union all select 41 as place, 'record_cell' as name
        union all select 42 as place, 'identify' as name) p
     where (r.host = '%' and r.user regexp '^fence_gateway_[0-9]+_[0-9a-f]{8}$'
         or exists (select 1 from mysql.procs_priv o where o.db = 'fence' and o.user = r.user
           and o.host = r.host and o.routine_name = 'overtaken'
           and find_in_set('Execute', o.proc_priv)))
       and not exists (select 1 from mysql.procs_priv o where o.db = 'fence' and o.user = r.user
         and o.host = r.host and o.routine_name = p.name)
     order by p.place;
  declare exit handler for not found, 1142 begin end;
  open missing;
  loop
    fetch missing into v_grant;
    set @fence_grant = v_grant;
    prepare fence_grant from @fence_grant;
    execute fence_grant;
    deallocate prepare fence_grant;
  end loop;
end
//
call fence.upgrade()
//
drop procedure fence.upgrade
//
grant execute on procedure fence.identify to `fence_gateway`@'%'
//
grant trigger on `shop`.`orders` to fence_owner@localhost
//
use `shop`
//
call fence.take_over('shop', 'orders', 'fence_i_orders')
//
drop trigger if exists `shop`.`fencing_i_orders`
//
create definer = fence_owner@localhost trigger `fencing_i_orders`
  before insert on `orders` for each row
begin
  declare is_stale, is_of_this_start, is_added boolean default null;
  declare carried varbinary(16500) default null;
  declare its_boot, its_number, its_start bigint;
  declare told varchar(500) character set utf8mb4;
  begin
    declare continue handler for 1442
      select s.stale, s.carried, s.boot, s.number, s.started,
             uuid_short() between s.serial_min and s.serial_max
        into is_stale, carried, its_boot, its_number, its_start, is_of_this_start
        from fence.session s
       where s.connection = connection_id() and @fence_released is null
         and s.server = concat(@@hostname, ':', @@port, '/', @@global.server_id)
         lock in share mode;
    select s.stale, s.carried, s.boot, s.number, s.started,
           uuid_short() between s.serial_min and s.serial_max
      into is_stale, carried, its_boot, its_number, its_start, is_of_this_start
      from fence.session s
     where s.connection = connection_id() and @fence_released is null
       and s.server = concat(@@hostname, ':', @@port, '/', @@global.server_id)
       for update;
  end;
  if not is_of_this_start then
    if not its_start <=> fence.started() then
      set is_stale = null, carried = null;
    end if;
  end if;
  if is_stale then
    select concat('stale ticket: token ', s.at_shown, ' was shown, ', s.at_needed,
      ' is needed, of lock ', left(cast(s.at_lock as char character set utf8mb4), 40))
     into told
      from fence.session s where s.connection = connection_id() lock in share mode;
    set told = concat(coalesce(left(told, 120), 'stale ticket'), ' (FN001)');
    signal sqlstate 'FN001' set mysql_errno = 1644, message_text = told,
      schema_name = 'shop', table_name = 'orders';
  end if;
  if (instr(carried, x'0a73686f702f6f72646572732f') > 0) is not true then
    if carried is not null then
      select count(*) > 0 into is_added from fence.added a force index (primary)
       where a.connection = connection_id() and a.base = its_number and a.boot = its_boot
         and (instr(a.carried, x'0a73686f702f6f72646572732f') > 0);
    end if;
    if is_added is not true then
      set told = concat(left(concat('a write to shop.orders needs a ticket of shop/orders/%, and has ', coalesce(concat('only tickets of other locks: ', cast(replace(trim(x'0a' from nullif(carried, x'')), x'0a', x'2c20') as char character set utf8mb4)), 'none')), 120), ' (FN002)');
      signal sqlstate 'FN002' set mysql_errno = 1644, message_text = told,
      schema_name = 'shop', table_name = 'orders';
    end if;
  end if;
end
//
drop trigger if exists `shop`.`fence_i_orders`
//
create definer = fence_owner@localhost trigger `fence_i_orders`
  before insert on `orders` for each row
begin
  declare is_stale, is_of_this_start, is_added boolean default null;
  declare carried varbinary(16500) default null;
  declare its_boot, its_number, its_start bigint;
  declare told varchar(500) character set utf8mb4;
  begin
    declare continue handler for 1442
      select s.stale, s.carried, s.boot, s.number, s.started,
             uuid_short() between s.serial_min and s.serial_max
        into is_stale, carried, its_boot, its_number, its_start, is_of_this_start
        from fence.session s
       where s.connection = connection_id() and @fence_released is null
         and s.server = concat(@@hostname, ':', @@port, '/', @@global.server_id)
         lock in share mode;
    select s.stale, s.carried, s.boot, s.number, s.started,
           uuid_short() between s.serial_min and s.serial_max
      into is_stale, carried, its_boot, its_number, its_start, is_of_this_start
      from fence.session s
     where s.connection = connection_id() and @fence_released is null
       and s.server = concat(@@hostname, ':', @@port, '/', @@global.server_id)
       for update;
  end;
  if not is_of_this_start then
    if not its_start <=> fence.started() then
      set is_stale = null, carried = null;
    end if;
  end if;
  if is_stale then
    select concat('stale ticket: token ', s.at_shown, ' was shown, ', s.at_needed,
      ' is needed, of lock ', left(cast(s.at_lock as char character set utf8mb4), 40))
     into told
      from fence.session s where s.connection = connection_id() lock in share mode;
    set told = concat(coalesce(left(told, 120), 'stale ticket'), ' (FN001)');
    signal sqlstate 'FN001' set mysql_errno = 1644, message_text = told,
      schema_name = 'shop', table_name = 'orders';
  end if;
  if (instr(carried, x'0a73686f702f6f72646572732f') > 0) is not true then
    if carried is not null then
      select count(*) > 0 into is_added from fence.added a force index (primary)
       where a.connection = connection_id() and a.base = its_number and a.boot = its_boot
         and (instr(a.carried, x'0a73686f702f6f72646572732f') > 0);
    end if;
    if is_added is not true then
      set told = concat(left(concat('a write to shop.orders needs a ticket of shop/orders/%, and has ', coalesce(concat('only tickets of other locks: ', cast(replace(trim(x'0a' from nullif(carried, x'')), x'0a', x'2c20') as char character set utf8mb4)), 'none')), 120), ' (FN002)');
      signal sqlstate 'FN002' set mysql_errno = 1644, message_text = told,
      schema_name = 'shop', table_name = 'orders';
    end if;
  end if;
end
//
drop trigger if exists `shop`.`fencing_i_orders`
//
use `shop`
//
call fence.take_over('shop', 'orders', 'fence_u_orders')
//
drop trigger if exists `shop`.`fencing_u_orders`
//
create definer = fence_owner@localhost trigger `fencing_u_orders`
  before update on `orders` for each row
begin
  declare is_stale, is_of_this_start, is_added boolean default null;
  declare carried varbinary(16500) default null;
  declare its_boot, its_number, its_start bigint;
  declare told varchar(500) character set utf8mb4;
  begin
    declare continue handler for 1442
      select s.stale, s.carried, s.boot, s.number, s.started,
             uuid_short() between s.serial_min and s.serial_max
        into is_stale, carried, its_boot, its_number, its_start, is_of_this_start
        from fence.session s
       where s.connection = connection_id() and @fence_released is null
         and s.server = concat(@@hostname, ':', @@port, '/', @@global.server_id)
         lock in share mode;
    select s.stale, s.carried, s.boot, s.number, s.started,
           uuid_short() between s.serial_min and s.serial_max
      into is_stale, carried, its_boot, its_number, its_start, is_of_this_start
      from fence.session s
     where s.connection = connection_id() and @fence_released is null
       and s.server = concat(@@hostname, ':', @@port, '/', @@global.server_id)
       for update;
  end;
  if not is_of_this_start then
    if not its_start <=> fence.started() then
      set is_stale = null, carried = null;
    end if;
  end if;
  if is_stale then
    select concat('stale ticket: token ', s.at_shown, ' was shown, ', s.at_needed,
      ' is needed, of lock ', left(cast(s.at_lock as char character set utf8mb4), 40))
     into told
      from fence.session s where s.connection = connection_id() lock in share mode;
    set told = concat(coalesce(left(told, 120), 'stale ticket'), ' (FN001)');
    signal sqlstate 'FN001' set mysql_errno = 1644, message_text = told,
      schema_name = 'shop', table_name = 'orders';
  end if;
  if (instr(carried, x'0a73686f702f6f72646572732f') > 0) is not true then
    if carried is not null then
      select count(*) > 0 into is_added from fence.added a force index (primary)
       where a.connection = connection_id() and a.base = its_number and a.boot = its_boot
         and (instr(a.carried, x'0a73686f702f6f72646572732f') > 0);
    end if;
    if is_added is not true then
      set told = concat(left(concat('a write to shop.orders needs a ticket of shop/orders/%, and has ', coalesce(concat('only tickets of other locks: ', cast(replace(trim(x'0a' from nullif(carried, x'')), x'0a', x'2c20') as char character set utf8mb4)), 'none')), 120), ' (FN002)');
      signal sqlstate 'FN002' set mysql_errno = 1644, message_text = told,
      schema_name = 'shop', table_name = 'orders';
    end if;
  end if;
end
//
drop trigger if exists `shop`.`fence_u_orders`
//
create definer = fence_owner@localhost trigger `fence_u_orders`
  before update on `orders` for each row
begin
  declare is_stale, is_of_this_start, is_added boolean default null;
  declare carried varbinary(16500) default null;
  declare its_boot, its_number, its_start bigint;
  declare told varchar(500) character set utf8mb4;
  begin
    declare continue handler for 1442
      select s.stale, s.carried, s.boot, s.number, s.started,
             uuid_short() between s.serial_min and s.serial_max
        into is_stale, carried, its_boot, its_number, its_start, is_of_this_start
        from fence.session s
       where s.connection = connection_id() and @fence_released is null
         and s.server = concat(@@hostname, ':', @@port, '/', @@global.server_id)
         lock in share mode;
    select s.stale, s.carried, s.boot, s.number, s.started,
           uuid_short() between s.serial_min and s.serial_max
      into is_stale, carried, its_boot, its_number, its_start, is_of_this_start
      from fence.session s
     where s.connection = connection_id() and @fence_released is null
       and s.server = concat(@@hostname, ':', @@port, '/', @@global.server_id)
       for update;
  end;
  if not is_of_this_start then
    if not its_start <=> fence.started() then
      set is_stale = null, carried = null;
    end if;
  end if;
  if is_stale then
    select concat('stale ticket: token ', s.at_shown, ' was shown, ', s.at_needed,
      ' is needed, of lock ', left(cast(s.at_lock as char character set utf8mb4), 40))
     into told
      from fence.session s where s.connection = connection_id() lock in share mode;
    set told = concat(coalesce(left(told, 120), 'stale ticket'), ' (FN001)');
    signal sqlstate 'FN001' set mysql_errno = 1644, message_text = told,
      schema_name = 'shop', table_name = 'orders';
  end if;
  if (instr(carried, x'0a73686f702f6f72646572732f') > 0) is not true then
    if carried is not null then
      select count(*) > 0 into is_added from fence.added a force index (primary)
       where a.connection = connection_id() and a.base = its_number and a.boot = its_boot
         and (instr(a.carried, x'0a73686f702f6f72646572732f') > 0);
    end if;
    if is_added is not true then
      set told = concat(left(concat('a write to shop.orders needs a ticket of shop/orders/%, and has ', coalesce(concat('only tickets of other locks: ', cast(replace(trim(x'0a' from nullif(carried, x'')), x'0a', x'2c20') as char character set utf8mb4)), 'none')), 120), ' (FN002)');
      signal sqlstate 'FN002' set mysql_errno = 1644, message_text = told,
      schema_name = 'shop', table_name = 'orders';
    end if;
  end if;
end
//
drop trigger if exists `shop`.`fencing_u_orders`
//
use `shop`
//
call fence.take_over('shop', 'orders', 'fence_d_orders')
//
drop trigger if exists `shop`.`fencing_d_orders`
//
create definer = fence_owner@localhost trigger `fencing_d_orders`
  before delete on `orders` for each row
begin
  declare is_stale, is_of_this_start, is_added boolean default null;
  declare carried varbinary(16500) default null;
  declare its_boot, its_number, its_start bigint;
  declare told varchar(500) character set utf8mb4;
  begin
    declare continue handler for 1442
      select s.stale, s.carried, s.boot, s.number, s.started,
             uuid_short() between s.serial_min and s.serial_max
        into is_stale, carried, its_boot, its_number, its_start, is_of_this_start
        from fence.session s
       where s.connection = connection_id() and @fence_released is null
         and s.server = concat(@@hostname, ':', @@port, '/', @@global.server_id)
         lock in share mode;
    select s.stale, s.carried, s.boot, s.number, s.started,
           uuid_short() between s.serial_min and s.serial_max
      into is_stale, carried, its_boot, its_number, its_start, is_of_this_start
      from fence.session s
     where s.connection = connection_id() and @fence_released is null
       and s.server = concat(@@hostname, ':', @@port, '/', @@global.server_id)
       for update;
  end;
  if not is_of_this_start then
    if not its_start <=> fence.started() then
      set is_stale = null, carried = null;
    end if;
  end if;
  if is_stale then
    select concat('stale ticket: token ', s.at_shown, ' was shown, ', s.at_needed,
      ' is needed, of lock ', left(cast(s.at_lock as char character set utf8mb4), 40))
     into told
      from fence.session s where s.connection = connection_id() lock in share mode;
    set told = concat(coalesce(left(told, 120), 'stale ticket'), ' (FN001)');
    signal sqlstate 'FN001' set mysql_errno = 1644, message_text = told,
      schema_name = 'shop', table_name = 'orders';
  end if;
  if (instr(carried, x'0a73686f702f6f72646572732f') > 0) is not true then
    if carried is not null then
      select count(*) > 0 into is_added from fence.added a force index (primary)
       where a.connection = connection_id() and a.base = its_number and a.boot = its_boot
         and (instr(a.carried, x'0a73686f702f6f72646572732f') > 0);
    end if;
    if is_added is not true then
      set told = concat(left(concat('a write to shop.orders needs a ticket of shop/orders/%, and has ', coalesce(concat('only tickets of other locks: ', cast(replace(trim(x'0a' from nullif(carried, x'')), x'0a', x'2c20') as char character set utf8mb4)), 'none')), 120), ' (FN002)');
      signal sqlstate 'FN002' set mysql_errno = 1644, message_text = told,
      schema_name = 'shop', table_name = 'orders';
    end if;
  end if;
end
//
drop trigger if exists `shop`.`fence_d_orders`
//
create definer = fence_owner@localhost trigger `fence_d_orders`
  before delete on `orders` for each row
begin
  declare is_stale, is_of_this_start, is_added boolean default null;
  declare carried varbinary(16500) default null;
  declare its_boot, its_number, its_start bigint;
  declare told varchar(500) character set utf8mb4;
  begin
    declare continue handler for 1442
      select s.stale, s.carried, s.boot, s.number, s.started,
             uuid_short() between s.serial_min and s.serial_max
        into is_stale, carried, its_boot, its_number, its_start, is_of_this_start
        from fence.session s
       where s.connection = connection_id() and @fence_released is null
         and s.server = concat(@@hostname, ':', @@port, '/', @@global.server_id)
         lock in share mode;
    select s.stale, s.carried, s.boot, s.number, s.started,
           uuid_short() between s.serial_min and s.serial_max
      into is_stale, carried, its_boot, its_number, its_start, is_of_this_start
      from fence.session s
     where s.connection = connection_id() and @fence_released is null
       and s.server = concat(@@hostname, ':', @@port, '/', @@global.server_id)
       for update;
  end;
  if not is_of_this_start then
    if not its_start <=> fence.started() then
      set is_stale = null, carried = null;
    end if;
  end if;
  if is_stale then
    select concat('stale ticket: token ', s.at_shown, ' was shown, ', s.at_needed,
      ' is needed, of lock ', left(cast(s.at_lock as char character set utf8mb4), 40))
     into told
      from fence.session s where s.connection = connection_id() lock in share mode;
    set told = concat(coalesce(left(told, 120), 'stale ticket'), ' (FN001)');
    signal sqlstate 'FN001' set mysql_errno = 1644, message_text = told,
      schema_name = 'shop', table_name = 'orders';
  end if;
  if (instr(carried, x'0a73686f702f6f72646572732f') > 0) is not true then
    if carried is not null then
      select count(*) > 0 into is_added from fence.added a force index (primary)
       where a.connection = connection_id() and a.base = its_number and a.boot = its_boot
         and (instr(a.carried, x'0a73686f702f6f72646572732f') > 0);
    end if;
    if is_added is not true then
      set told = concat(left(concat('a write to shop.orders needs a ticket of shop/orders/%, and has ', coalesce(concat('only tickets of other locks: ', cast(replace(trim(x'0a' from nullif(carried, x'')), x'0a', x'2c20') as char character set utf8mb4)), 'none')), 120), ' (FN002)');
      signal sqlstate 'FN002' set mysql_errno = 1644, message_text = told,
      schema_name = 'shop', table_name = 'orders';
    end if;
  end if;
end
//
drop trigger if exists `shop`.`fencing_d_orders`
//
grant trigger on `shop`.`stock` to fence_owner@localhost
//
use `shop`
//
call fence.take_over('shop', 'stock', 'fence_i_stock')
//
drop trigger if exists `shop`.`fencing_i_stock`
//
create definer = fence_owner@localhost trigger `fencing_i_stock`
  before insert on `stock` for each row
begin
  declare is_stale, is_of_this_start, is_added boolean default null;
  declare carried varbinary(16500) default null;
  declare its_boot, its_number, its_start bigint;
  declare told varchar(500) character set utf8mb4;
  begin
    declare continue handler for 1442
      select s.stale, s.carried, s.boot, s.number, s.started,
             uuid_short() between s.serial_min and s.serial_max
        into is_stale, carried, its_boot, its_number, its_start, is_of_this_start
        from fence.session s
       where s.connection = connection_id() and @fence_released is null
         and s.server = concat(@@hostname, ':', @@port, '/', @@global.server_id)
         lock in share mode;
    select s.stale, s.carried, s.boot, s.number, s.started,
           uuid_short() between s.serial_min and s.serial_max
      into is_stale, carried, its_boot, its_number, its_start, is_of_this_start
      from fence.session s
     where s.connection = connection_id() and @fence_released is null
       and s.server = concat(@@hostname, ':', @@port, '/', @@global.server_id)
       for update;
  end;
  if not is_of_this_start then
    if not its_start <=> fence.started() then
      set is_stale = null, carried = null;
    end if;
  end if;
  if is_stale then
    select concat('stale ticket: token ', s.at_shown, ' was shown, ', s.at_needed,
      ' is needed, of lock ', left(cast(s.at_lock as char character set utf8mb4), 40))
     into told
      from fence.session s where s.connection = connection_id() lock in share mode;
    set told = concat(coalesce(left(told, 120), 'stale ticket'), ' (FN001)');
    signal sqlstate 'FN001' set mysql_errno = 1644, message_text = told,
      schema_name = 'shop', table_name = 'stock';
  end if;
  if (instr(carried, x'0a73686f702f73746f636b2f') > 0) is not true then
    if carried is not null then
      select count(*) > 0 into is_added from fence.added a force index (primary)
       where a.connection = connection_id() and a.base = its_number and a.boot = its_boot
         and (instr(a.carried, x'0a73686f702f73746f636b2f') > 0);
    end if;
    if is_added is not true then
      set told = concat(left(concat('a write to shop.stock needs a ticket of shop/stock/%, and has ', coalesce(concat('only tickets of other locks: ', cast(replace(trim(x'0a' from nullif(carried, x'')), x'0a', x'2c20') as char character set utf8mb4)), 'none')), 120), ' (FN002)');
      signal sqlstate 'FN002' set mysql_errno = 1644, message_text = told,
      schema_name = 'shop', table_name = 'stock';
    end if;
  end if;
end
//
drop trigger if exists `shop`.`fence_i_stock`
//
create definer = fence_owner@localhost trigger `fence_i_stock`
  before insert on `stock` for each row
begin
  declare is_stale, is_of_this_start, is_added boolean default null;
  declare carried varbinary(16500) default null;
  declare its_boot, its_number, its_start bigint;
  declare told varchar(500) character set utf8mb4;
  begin
    declare continue handler for 1442
      select s.stale, s.carried, s.boot, s.number, s.started,
             uuid_short() between s.serial_min and s.serial_max
        into is_stale, carried, its_boot, its_number, its_start, is_of_this_start
        from fence.session s
       where s.connection = connection_id() and @fence_released is null
         and s.server = concat(@@hostname, ':', @@port, '/', @@global.server_id)
         lock in share mode;
    select s.stale, s.carried, s.boot, s.number, s.started,
           uuid_short() between s.serial_min and s.serial_max
      into is_stale, carried, its_boot, its_number, its_start, is_of_this_start
      from fence.session s
     where s.connection = connection_id() and @fence_released is null
       and s.server = concat(@@hostname, ':', @@port, '/', @@global.server_id)
       for update;
  end;
  if not is_of_this_start then
    if not its_start <=> fence.started() then
      set is_stale = null, carried = null;
    end if;
  end if;
  if is_stale then
    select concat('stale ticket: token ', s.at_shown, ' was shown, ', s.at_needed,
      ' is needed, of lock ', left(cast(s.at_lock as char character set utf8mb4), 40))
     into told
      from fence.session s where s.connection = connection_id() lock in share mode;
    set told = concat(coalesce(left(told, 120), 'stale ticket'), ' (FN001)');
    signal sqlstate 'FN001' set mysql_errno = 1644, message_text = told,
      schema_name = 'shop', table_name = 'stock';
  end if;
  if (instr(carried, x'0a73686f702f73746f636b2f') > 0) is not true then
    if carried is not null then
      select count(*) > 0 into is_added from fence.added a force index (primary)
       where a.connection = connection_id() and a.base = its_number and a.boot = its_boot
         and (instr(a.carried, x'0a73686f702f73746f636b2f') > 0);
    end if;
    if is_added is not true then
      set told = concat(left(concat('a write to shop.stock needs a ticket of shop/stock/%, and has ', coalesce(concat('only tickets of other locks: ', cast(replace(trim(x'0a' from nullif(carried, x'')), x'0a', x'2c20') as char character set utf8mb4)), 'none')), 120), ' (FN002)');
      signal sqlstate 'FN002' set mysql_errno = 1644, message_text = told,
      schema_name = 'shop', table_name = 'stock';
    end if;
  end if;
end
//
drop trigger if exists `shop`.`fencing_i_stock`
//
use `shop`
//
call fence.take_over('shop', 'stock', 'fence_u_stock')
//
drop trigger if exists `shop`.`fencing_u_stock`
//
create definer = fence_owner@localhost trigger `fencing_u_stock`
  before update on `stock` for each row
begin
  declare is_stale, is_of_this_start, is_added boolean default null;
  declare carried varbinary(16500) default null;
  declare its_boot, its_number, its_start bigint;
  declare told varchar(500) character set utf8mb4;
  begin
    declare continue handler for 1442
      select s.stale, s.carried, s.boot, s.number, s.started,
             uuid_short() between s.serial_min and s.serial_max
        into is_stale, carried, its_boot, its_number, its_start, is_of_this_start
        from fence.session s
       where s.connection = connection_id() and @fence_released is null
         and s.server = concat(@@hostname, ':', @@port, '/', @@global.server_id)
         lock in share mode;
    select s.stale, s.carried, s.boot, s.number, s.started,
           uuid_short() between s.serial_min and s.serial_max
      into is_stale, carried, its_boot, its_number, its_start, is_of_this_start
      from fence.session s
     where s.connection = connection_id() and @fence_released is null
       and s.server = concat(@@hostname, ':', @@port, '/', @@global.server_id)
       for update;
  end;
  if not is_of_this_start then
    if not its_start <=> fence.started() then
      set is_stale = null, carried = null;
    end if;
  end if;
  if is_stale then
    select concat('stale ticket: token ', s.at_shown, ' was shown, ', s.at_needed,
      ' is needed, of lock ', left(cast(s.at_lock as char character set utf8mb4), 40))
     into told
      from fence.session s where s.connection = connection_id() lock in share mode;
    set told = concat(coalesce(left(told, 120), 'stale ticket'), ' (FN001)');
    signal sqlstate 'FN001' set mysql_errno = 1644, message_text = told,
      schema_name = 'shop', table_name = 'stock';
  end if;
  if (instr(carried, x'0a73686f702f73746f636b2f') > 0) is not true then
    if carried is not null then
      select count(*) > 0 into is_added from fence.added a force index (primary)
       where a.connection = connection_id() and a.base = its_number and a.boot = its_boot
         and (instr(a.carried, x'0a73686f702f73746f636b2f') > 0);
    end if;
    if is_added is not true then
      set told = concat(left(concat('a write to shop.stock needs a ticket of shop/stock/%, and has ', coalesce(concat('only tickets of other locks: ', cast(replace(trim(x'0a' from nullif(carried, x'')), x'0a', x'2c20') as char character set utf8mb4)), 'none')), 120), ' (FN002)');
      signal sqlstate 'FN002' set mysql_errno = 1644, message_text = told,
      schema_name = 'shop', table_name = 'stock';
    end if;
  end if;
end
//
drop trigger if exists `shop`.`fence_u_stock`
//
create definer = fence_owner@localhost trigger `fence_u_stock`
  before update on `stock` for each row
begin
  declare is_stale, is_of_this_start, is_added boolean default null;
  declare carried varbinary(16500) default null;
  declare its_boot, its_number, its_start bigint;
  declare told varchar(500) character set utf8mb4;
  begin
    declare continue handler for 1442
      select s.stale, s.carried, s.boot, s.number, s.started,
             uuid_short() between s.serial_min and s.serial_max
        into is_stale, carried, its_boot, its_number, its_start, is_of_this_start
        from fence.session s
       where s.connection = connection_id() and @fence_released is null
         and s.server = concat(@@hostname, ':', @@port, '/', @@global.server_id)
         lock in share mode;
    select s.stale, s.carried, s.boot, s.number, s.started,
           uuid_short() between s.serial_min and s.serial_max
      into is_stale, carried, its_boot, its_number, its_start, is_of_this_start
      from fence.session s
     where s.connection = connection_id() and @fence_released is null
       and s.server = concat(@@hostname, ':', @@port, '/', @@global.server_id)
       for update;
  end;
  if not is_of_this_start then
    if not its_start <=> fence.started() then
      set is_stale = null, carried = null;
    end if;
  end if;
  if is_stale then
    select concat('stale ticket: token ', s.at_shown, ' was shown, ', s.at_needed,
      ' is needed, of lock ', left(cast(s.at_lock as char character set utf8mb4), 40))
     into told
      from fence.session s where s.connection = connection_id() lock in share mode;
    set told = concat(coalesce(left(told, 120), 'stale ticket'), ' (FN001)');
    signal sqlstate 'FN001' set mysql_errno = 1644, message_text = told,
      schema_name = 'shop', table_name = 'stock';
  end if;
  if (instr(carried, x'0a73686f702f73746f636b2f') > 0) is not true then
    if carried is not null then
      select count(*) > 0 into is_added from fence.added a force index (primary)
       where a.connection = connection_id() and a.base = its_number and a.boot = its_boot
         and (instr(a.carried, x'0a73686f702f73746f636b2f') > 0);
    end if;
    if is_added is not true then
      set told = concat(left(concat('a write to shop.stock needs a ticket of shop/stock/%, and has ', coalesce(concat('only tickets of other locks: ', cast(replace(trim(x'0a' from nullif(carried, x'')), x'0a', x'2c20') as char character set utf8mb4)), 'none')), 120), ' (FN002)');
      signal sqlstate 'FN002' set mysql_errno = 1644, message_text = told,
      schema_name = 'shop', table_name = 'stock';
    end if;
  end if;
end
//
drop trigger if exists `shop`.`fencing_u_stock`
//
use `shop`
//
call fence.take_over('shop', 'stock', 'fence_d_stock')
//
drop trigger if exists `shop`.`fencing_d_stock`
//
create definer = fence_owner@localhost trigger `fencing_d_stock`
  before delete on `stock` for each row
begin
  declare is_stale, is_of_this_start, is_added boolean default null;
  declare carried varbinary(16500) default null;
  declare its_boot, its_number, its_start bigint;
  declare told varchar(500) character set utf8mb4;
  begin
    declare continue handler for 1442
      select s.stale, s.carried, s.boot, s.number, s.started,
             uuid_short() between s.serial_min and s.serial_max
        into is_stale, carried, its_boot, its_number, its_start, is_of_this_start
        from fence.session s
       where s.connection = connection_id() and @fence_released is null
         and s.server = concat(@@hostname, ':', @@port, '/', @@global.server_id)
         lock in share mode;
    select s.stale, s.carried, s.boot, s.number, s.started,
           uuid_short() between s.serial_min and s.serial_max
      into is_stale, carried, its_boot, its_number, its_start, is_of_this_start
      from fence.session s
     where s.connection = connection_id() and @fence_released is null
       and s.server = concat(@@hostname, ':', @@port, '/', @@global.server_id)
       for update;
  end;
  if not is_of_this_start then
    if not its_start <=> fence.started() then
      set is_stale = null, carried = null;
    end if;
  end if;
  if is_stale then
    select concat('stale ticket: token ', s.at_shown, ' was shown, ', s.at_needed,
      ' is needed, of lock ', left(cast(s.at_lock as char character set utf8mb4), 40))
     into told
      from fence.session s where s.connection = connection_id() lock in share mode;
    set told = concat(coalesce(left(told, 120), 'stale ticket'), ' (FN001)');
    signal sqlstate 'FN001' set mysql_errno = 1644, message_text = told,
      schema_name = 'shop', table_name = 'stock';
  end if;
  if (instr(carried, x'0a73686f702f73746f636b2f') > 0) is not true then
    if carried is not null then
      select count(*) > 0 into is_added from fence.added a force index (primary)
       where a.connection = connection_id() and a.base = its_number and a.boot = its_boot
         and (instr(a.carried, x'0a73686f702f73746f636b2f') > 0);
    end if;
    if is_added is not true then
      set told = concat(left(concat('a write to shop.stock needs a ticket of shop/stock/%, and has ', coalesce(concat('only tickets of other locks: ', cast(replace(trim(x'0a' from nullif(carried, x'')), x'0a', x'2c20') as char character set utf8mb4)), 'none')), 120), ' (FN002)');
      signal sqlstate 'FN002' set mysql_errno = 1644, message_text = told,
      schema_name = 'shop', table_name = 'stock';
    end if;
  end if;
end
//
drop trigger if exists `shop`.`fence_d_stock`
//
create definer = fence_owner@localhost trigger `fence_d_stock`
  before delete on `stock` for each row
begin
  declare is_stale, is_of_this_start, is_added boolean default null;
  declare carried varbinary(16500) default null;
  declare its_boot, its_number, its_start bigint;
  declare told varchar(500) character set utf8mb4;
  begin
    declare continue handler for 1442
      select s.stale, s.carried, s.boot, s.number, s.started,
             uuid_short() between s.serial_min and s.serial_max
        into is_stale, carried, its_boot, its_number, its_start, is_of_this_start
        from fence.session s
       where s.connection = connection_id() and @fence_released is null
         and s.server = concat(@@hostname, ':', @@port, '/', @@global.server_id)
         lock in share mode;
    select s.stale, s.carried, s.boot, s.number, s.started,
           uuid_short() between s.serial_min and s.serial_max
      into is_stale, carried, its_boot, its_number, its_start, is_of_this_start
      from fence.session s
     where s.connection = connection_id() and @fence_released is null
       and s.server = concat(@@hostname, ':', @@port, '/', @@global.server_id)
       for update;
  end;
  if not is_of_this_start then
    if not its_start <=> fence.started() then
      set is_stale = null, carried = null;
    end if;
  end if;
  if is_stale then
    select concat('stale ticket: token ', s.at_shown, ' was shown, ', s.at_needed,
      ' is needed, of lock ', left(cast(s.at_lock as char character set utf8mb4), 40))
     into told
      from fence.session s where s.connection = connection_id() lock in share mode;
    set told = concat(coalesce(left(told, 120), 'stale ticket'), ' (FN001)');
    signal sqlstate 'FN001' set mysql_errno = 1644, message_text = told,
      schema_name = 'shop', table_name = 'stock';
  end if;
  if (instr(carried, x'0a73686f702f73746f636b2f') > 0) is not true then
    if carried is not null then
      select count(*) > 0 into is_added from fence.added a force index (primary)
       where a.connection = connection_id() and a.base = its_number and a.boot = its_boot
         and (instr(a.carried, x'0a73686f702f73746f636b2f') > 0);
    end if;
    if is_added is not true then
      set told = concat(left(concat('a write to shop.stock needs a ticket of shop/stock/%, and has ', coalesce(concat('only tickets of other locks: ', cast(replace(trim(x'0a' from nullif(carried, x'')), x'0a', x'2c20') as char character set utf8mb4)), 'none')), 120), ' (FN002)');
      signal sqlstate 'FN002' set mysql_errno = 1644, message_text = told,
      schema_name = 'shop', table_name = 'stock';
    end if;
  end if;
end
//
drop trigger if exists `shop`.`fencing_d_stock`
//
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
