-- The output of `gateway install --print` of 0.3.0, without its comments, for the tables orders and
-- stock of the database shop. Tests upgrade it.
delimiter //
set session sql_mode = 'STRICT_TRANS_TABLES,ERROR_FOR_DIVISION_BY_ZERO,NO_ENGINE_SUBSTITUTION'
//
/*M! set session enforce_storage_engine = null */ /*!80000 do 0 */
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
deallocate prepare fence_owner
//
grant process, /*M! connection admin */ /*!80000 connection_admin */ on *.* to fence_owner@localhost
//
grant select on mysql.* to fence_owner@localhost
//
/*M! do 0 */ /*!80000 grant select on performance_schema.* to fence_owner@localhost */
//
grant select, insert, update, delete, execute on fence.* to fence_owner@localhost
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
  carried varbinary(8192) not null,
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
  primary key (connection, lck),
  key held_lock (lck, token)
) engine = InnoDB
//
create table if not exists fence.added (
  connection bigint unsigned not null,
  base bigint not null,
  number bigint not null,
  boot bigint not null,
  carried varbinary(8192) not null,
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
/* d0c0a6f6df4342863e3075d01bd507b2 */ /*M! do 0 */ /*!80000 drop function if exists fence.started */
//
create /*M! or replace */ definer = fence_owner@localhost function fence.started() returns bigint
  reads sql data sql security definer comment 'd0c0a6f6df4342863e3075d01bd507b2'
  return (select unix_timestamp() - cast(cast(g.variable_value as unsigned) as signed)
    from /*M! information_schema.global_status */ /*!80000 performance_schema.global_status */ g
   where g.variable_name = 'Uptime')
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
  /*!80000 begin
    declare exit handler for sqlexception begin end;
    grant system_user on *.* to fence_owner@localhost;
  end; */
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
    replace into fence.held values (0, '', 0);
    insert into fence.era (boot, era, horizon) select b.nonce, b.era, b.horizon
      from fence.boot b where b.marks = before_it and b.era <> 0;
    insert into fence.boot select b.one + 1, b.nonce, b.server, b.era, b.horizon, made
      from fence.boot b where b.marks = before_it;
  end if;
  if not exists (select 1 from information_schema.columns c where c.table_schema = 'fence'
      and c.table_name = 'session' and c.column_name = 'started') then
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
end
//
call fence.upgrade()
//
drop procedure fence.upgrade
//
/* 309bd2f82d5b2647c867564c2b773b2c */ /*M! do 0 */ /*!80000 drop function if exists fence.is_keepable */
//
create /*M! or replace */ definer = fence_owner@localhost function fence.is_keepable(p_number bigint)
  returns boolean deterministic no sql sql security definer comment '309bd2f82d5b2647c867564c2b773b2c'
  return p_number > 1 << 62 and p_number % 2 = 1
//
/* 067d0e3eb7ebe8b3dd70a4966f90cc03 */ /*M! do 0 */ /*!80000 drop procedure if exists fence.check_kept */
//
create /*M! or replace */ definer = fence_owner@localhost procedure fence.check_kept(requests text)
  reads sql data sql security definer comment '067d0e3eb7ebe8b3dd70a4966f90cc03'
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
/* f242d6a6d11a7a78250ce0e77b5648fe */ /*M! do 0 */ /*!80000 drop function if exists fence.fresh */
//
create /*M! or replace */ definer = fence_owner@localhost function fence.fresh() returns bigint
  not deterministic no sql sql security definer comment 'f242d6a6d11a7a78250ce0e77b5648fe'
  return 1 + cast(conv(left(sha2(concat(uuid(), rand(), now(6), connection_id()), 256), 15), 16, 10)
    as unsigned)
//
/* b20de639356bb306362447a153cb02f1 */ /*M! do 0 */ /*!80000 drop function if exists fence.nth */
//
create /*M! or replace */ definer = fence_owner@localhost function fence.nth(
    list varbinary(8192), at int, separated_by varbinary(1)) returns varbinary(8192)
  deterministic no sql sql security definer comment 'b20de639356bb306362447a153cb02f1'
  return substring_index(substring_index(list, separated_by, at), separated_by, -1)
//
/* 4be535e52a3d39bdee80870f33dd002e */ /*M! do 0 */ /*!80000 drop function if exists fence.nth_token */
//
create /*M! or replace */ definer = fence_owner@localhost function fence.nth_token(
    list varbinary(8192), at int) returns bigint
  deterministic no sql sql security definer comment '4be535e52a3d39bdee80870f33dd002e'
  return cast(fence.nth(list, at, ',') as signed)
//
/* 3ac63a7565623fed4e5868669653aeff */ /*M! do 0 */ /*!80000 drop function if exists fence.latest */
//
create /*M! or replace */ definer = fence_owner@localhost function fence.latest() returns int
  reads sql data sql security definer comment '3ac63a7565623fed4e5868669653aeff'
  return (select max(b.one) from fence.boot b)
//
/* 1021bafac8d1aa877bb5a8d92828206e */ /*M! do 0 */ /*!80000 drop function if exists fence.made */
//
create /*M! or replace */ definer = fence_owner@localhost function fence.made() returns datetime
  reads sql data sql security definer comment '1021bafac8d1aa877bb5a8d92828206e'
  return (select t.create_time from information_schema.tables t
    where t.table_schema = 'fence' and t.table_name = 'hw')
//
/* a5179f0915dcc78650a26a9048194ac8 */ /*M! do 0 */ /*!80000 drop function if exists fence.whole */
//
create /*M! or replace */ definer = fence_owner@localhost function fence.whole() returns int
  reads sql data sql security definer comment 'a5179f0915dcc78650a26a9048194ac8'
begin
  declare v_one int;
  declare v_nonce, v_era_row bigint;
  declare v_marks datetime;
  declare exit handler for 1146 return null;
  select b.one, b.nonce, b.marks into v_one, v_nonce, v_marks
    from fence.boot b where b.one = fence.latest() and b.server = fence.here();
  select e.one into v_era_row from fence.era e where e.boot = v_nonce order by e.one desc limit 1;
  if v_era_row is null then
    return v_one;
  elseif v_marks = fence.made() then
    return (select v_one from fence.hw h join fence.held d on d.connection = 0
      join fence.era e on e.boot = v_nonce and e.one >= v_era_row and e.era = h.seen_era
      where h.lck = '');
  end if;
  return /*M! (select v_one from fence.hw h join fence.held d on d.connection = 0
      join information_schema.innodb_sys_tables t on t.name = 'fence/hw' and t.table_id = h.drained
      join fence.era e on e.boot = v_nonce and e.one >= v_era_row and e.era = h.seen_era
    where h.lck = '') */ /*!80000 null */;
end
//
/* cf8425a446c85fe436ed5e3d111094e7 */ /*M! do 0 */ /*!80000 drop function if exists fence.excess */
//
create /*M! or replace */ definer = fence_owner@localhost function fence.excess(account varchar(128))
  returns varchar(2000) reads sql data sql security definer comment 'cf8425a446c85fe436ed5e3d111094e7'
  return coalesce(
    (select group_concat(distinct u.privilege_type order by u.privilege_type separator ', ')
       from information_schema.user_privileges u
      where left(u.grantee, char_length(account) + 3) = concat('''', account, '''@')
        and u.privilege_type in ('SUPER', 'SET USER', 'BINLOG REPLAY', 'CREATE USER',
          'SET_ANY_DEFINER', 'SET_USER_ID', 'BINLOG_ADMIN', 'REPLICATION_APPLIER', 'ROLE_ADMIN',
          'SESSION_VARIABLES_ADMIN', 'SYSTEM_VARIABLES_ADMIN', 'CREATE TEMPORARY TABLES',
          'INSERT', 'UPDATE', 'DELETE', 'DROP', 'ALTER', 'TRIGGER', 'EXECUTE',
          'ALTER ROUTINE')),
    (with recursive granted (name) as (
        select cast(account as char(128))
        /*M! union select 'PUBLIC'
        union select m.role from mysql.roles_mapping m join granted g on m.user = g.name */
        /*!80000 union select e.from_user from mysql.role_edges e
          join granted g on e.to_user = g.name */)
      select 'rights on the schema fence' from granted g join (
        select d.user from mysql.db d where d.db = 'fence' or 'fence' like d.db and 'Y' in (
          d.create_tmp_table_priv, d.insert_priv, d.update_priv, d.delete_priv, d.drop_priv,
          d.alter_priv, d.trigger_priv, d.execute_priv, d.alter_routine_priv)
        union select t.user from mysql.tables_priv t where t.db = 'fence'
        union select r.user from mysql.procs_priv r where r.db = 'fence') o on o.user = g.name
      limit 1),
    /*M! (with recursive granted (name) as (
        select cast(account as char(128)) union select 'PUBLIC'
        union select m.role from mysql.roles_mapping m join granted g on m.user = g.name)
      select concat('rights of the role ', g.name)
        from granted g join mysql.user r on r.user = g.name and r.is_role = 'Y'
       where 'Y' in (r.super_priv, r.create_user_priv, r.create_tmp_table_priv, r.insert_priv,
         r.update_priv, r.delete_priv, r.drop_priv, r.alter_priv, r.trigger_priv, r.execute_priv,
         r.alter_routine_priv) limit 1) */
    /*!80000 (with recursive granted (name) as (
        select cast(account as char(128))
        union select e.from_user from mysql.role_edges e join granted g on e.to_user = g.name)
      select concat(u.privilege_type, ' of the role ', g.name)
        from granted g join information_schema.user_privileges u
          on left(u.grantee, char_length(g.name) + 3) = concat('''', g.name, '''@')
       where u.privilege_type in ('SUPER', 'CREATE USER', 'SET_ANY_DEFINER', 'SET_USER_ID',
         'BINLOG_ADMIN', 'REPLICATION_APPLIER', 'ROLE_ADMIN', 'SESSION_VARIABLES_ADMIN',
         'SYSTEM_VARIABLES_ADMIN', 'CREATE TEMPORARY TABLES', 'INSERT', 'UPDATE', 'DELETE', 'DROP',
         'ALTER', 'TRIGGER', 'EXECUTE', 'ALTER ROUTINE') limit 1) */)
//
/* 875ab6e0258d89b0eea9edfa95056746 */ /*M! do 0 */ /*!80000 drop function if exists fence.is_current */
//
create /*M! or replace */ definer = fence_owner@localhost function fence.is_current() returns boolean
  reads sql data sql security definer comment '875ab6e0258d89b0eea9edfa95056746'
begin
  declare v_one int default fence.whole();
  declare v_started bigint;
  select b.started into v_started from fence.boot b where b.one = v_one;
  return v_started <=> fence.started();
end
//
/* 54c5e90bb10005ceb4268333a78efe26 */ /*M! do 0 */ /*!80000 drop procedure if exists fence.identify */
//
create /*M! or replace */ definer = fence_owner@localhost procedure fence.identify(p bigint unsigned)
  modifies sql data sql security definer comment '54c5e90bb10005ceb4268333a78efe26'
begin
  declare lowest, found, latest bigint;
  declare pauses int default 0;
  declare excess varchar(2000);
  set session innodb_lock_wait_timeout = 1, session time_zone = '+00:00';
  set transaction isolation level read committed;
  start transaction;
  if not fence.is_current() then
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
  select count(*) into found from fence.held h where h.connection = p;
  if found > 0 then
    delete from fence.session where connection = p;
    delete from fence.held where connection = p;
  end if;
  commit;
  select fence.excess(pr.user) into excess from information_schema.processlist pr where pr.id = p;
  select pr.host, excess is not null as superuser,
         (select b.nonce from fence.boot b where b.one = fence.latest()) as boot, excess,
         pr.user, fence.here(), true as allows_keeping
    from information_schema.processlist pr where pr.id = p;
end
//
/* 088ab831832d4be72d837fe4654f533a */ /*M! do 0 */ /*!80000 drop procedure if exists fence.advance */
//
create /*M! or replace */ definer = fence_owner@localhost procedure fence.advance(
    locks varbinary(8192), tokens varbinary(400), n int, p bigint unsigned, p_boot bigint,
    p_number bigint, wait_s int, adds boolean)
  modifies sql data sql security definer comment '088ab831832d4be72d837fe4654f533a'
proc: begin
  declare i int default 1;
  declare latest, v_nonce, v_era, v_horizon, v_lowest, m_token, m_drained, m_seen bigint;
  declare v_lock varbinary(256);
  declare v_token bigint;
  declare v_needed, v_started, v_base bigint;
  declare serial bigint unsigned default uuid_short();
  declare advances, closes, checked boolean default false;
  /*!80000 declare writers int; */
  declare answer varchar(10) default null;
  set session innodb_lock_wait_timeout = /*M! wait_s */ /*!80000 greatest(wait_s, 1) */,
    /*!80000 session lock_wait_timeout = greatest(wait_s, 1), */ session time_zone = '+00:00';
  set transaction isolation level read committed;
  start transaction;
  work: begin
    declare exit handler for 1205 /*!80000 , 3572 */ begin
      if checked then
        set i = 1;
        while i <= n do
          update fence.hw h set h.token = fence.nth_token(tokens, i), h.seen_era = v_era
           where h.lck = fence.nth(locks, i, '\n') and h.token < fence.nth_token(tokens, i);
          set i = i + 1;
        end while;
      end if;
      set answer = 'busy';
    end;
    declare exit handler for 1213 set answer = 'busy';
    select fence.whole() into latest;
    select b.nonce, b.started into v_nonce, v_started from fence.boot b where b.one = latest;
    select e.era, e.horizon into v_era, v_horizon
      from fence.era e where e.boot = v_nonce order by e.one desc limit 1;
    if v_nonce is null or v_nonce <> p_boot then set answer = 'gone'; leave work; end if;
    if v_era is null then set answer = 'unseeded'; leave work; end if;
    while i <= n and answer is null do
      set v_lock = fence.nth(locks, i, '\n'), v_token = fence.nth_token(tokens, i);
      set m_token = null;
      select h.token, h.drained, h.seen_era into m_token, m_drained, m_seen
        from fence.hw h where h.lck = v_lock for update;
      if m_token is null then
        insert into fence.hw values (v_lock, 0, 0, 0) on duplicate key update lck = v_lock;
        select h.token, h.drained, h.seen_era into m_token, m_drained, m_seen
          from fence.hw h where h.lck = v_lock for update;
      end if;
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
        set closes = closes or (m_token > 0 and m_token < v_token);
      end if;
      set i = i + 1;
    end while;
    if answer = 'stale' and not adds then
      delete from fence.session where connection = p;
      delete from fence.held where connection = p;
    end if;
    if answer is not null then leave work; end if;
    set checked = true;
    set i = 1;
    while i <= n and advances do
      set v_lock = fence.nth(locks, i, '\n'), v_token = fence.nth_token(tokens, i);
      /*!80000 if wait_s = 0 then
        select count(*) into writers
          from fence.held h straight_join fence.session s force index (primary)
            on h.connection = s.connection and h.lck = v_lock and h.token < v_token
         where not s.stale and s.connection <> p for update of s nowait;
      end if; */
      update fence.held h straight_join fence.session s force index (primary)
          on h.connection = s.connection and h.lck = v_lock and h.token < v_token
         set s.stale = true, s.at_lock = v_lock, s.at_shown = h.token, s.at_needed = v_token
       where not s.stale and s.connection <> p;
      if row_count() > 0 then
        delete s, h from fence.held below
          straight_join fence.session s force index (primary) on s.connection = below.connection
          straight_join fence.held h force index (primary) on h.connection = s.connection
         where below.lck = v_lock and s.stale
           and s.connection not in (select pr.id from information_schema.processlist pr);
      end if;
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
      insert into fence.session (connection, boot, stale, carried, number)
        values (p, 0, true, '', 0) on duplicate key update connection = p;
      delete from fence.session where connection = p and number = 0;
    else
      delete from fence.held where connection = p;
      delete from fence.added where connection = p;
      insert into fence.session
          (connection, boot, stale, carried, number, server, started, serial_min, serial_max)
        values (p, p_boot, false, concat('\n', locks, '\n'), p_number, fence.here(), v_started,
          serial, fence.serial_max(serial))
        on duplicate key update boot = p_boot, stale = false, carried = values(carried),
          number = p_number, at_lock = null, at_shown = null, at_needed = null,
          server = values(server), started = v_started, serial_min = serial,
          serial_max = values(serial_max);
    end if;
    set i = 1;
    while i <= n and p_number <> 0 do
      insert into fence.held values (p, fence.nth(locks, i, '\n'), fence.nth_token(tokens, i))
        on duplicate key update token = token;
      set i = i + 1;
    end while;
    set answer = if(closes, 'advanced', 'ok');
  end work;
  commit;
  select answer, v_lock as at_lock, v_token as at_shown, v_needed as at_needed, v_era as era;
end
//
/* 745a60e5f2baf87136fe3a13e7a83e5f */ /*M! do 0 */ /*!80000 drop procedure if exists fence.admit */
//
create /*M! or replace */ definer = fence_owner@localhost procedure fence.admit(
    locks varbinary(8192), tokens varbinary(400), n int, p bigint unsigned, p_boot bigint,
    p_number bigint, wait_s int)
  modifies sql data sql security definer comment '745a60e5f2baf87136fe3a13e7a83e5f'
  call fence.advance(locks, tokens, n, p, p_boot, p_number, wait_s, false)
//
/* 7e44373250ffbe34b603b3f05040cb04 */ /*M! do 0 */ /*!80000 drop procedure if exists fence.admit_more */
//
create /*M! or replace */ definer = fence_owner@localhost procedure fence.admit_more(
    locks varbinary(8192), tokens varbinary(400), n int, p bigint unsigned, p_boot bigint,
    p_number bigint, wait_s int)
  modifies sql data sql security definer comment '7e44373250ffbe34b603b3f05040cb04'
  call fence.advance(locks, tokens, n, p, p_boot, p_number, wait_s, true)
//
/* 87fae76b9912f5e7db5fac28a9723199 */ /*M! do 0 */ /*!80000 drop procedure if exists fence.is_writing */
//
create /*M! or replace */ definer = fence_owner@localhost procedure fence.is_writing(p bigint unsigned)
  modifies sql data sql security definer comment '87fae76b9912f5e7db5fac28a9723199'
begin
  declare found int;
  declare is_locked boolean default false;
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
/* 2dc2affa65bc4fa3fd4aa9a0f7d538fd */ /*M! do 0 */ /*!80000 drop procedure if exists fence.evict */
//
create /*M! or replace */ definer = fence_owner@localhost procedure fence.evict(
    locks varbinary(8192), tokens varbinary(400), n int, waiter bigint unsigned)
  modifies sql data sql security definer comment '2dc2affa65bc4fa3fd4aa9a0f7d538fd'
begin
  declare ended int default 0;
  declare i, found int;
  declare no_more, spared boolean default false;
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
       and (pr.user <> 'fence_owner'
         or exists (select 1 from fence.session s where s.connection = pr.id));
  declare continue handler for not found set no_more = true;
  declare continue handler for 1094 begin end;
  set transaction isolation level read committed;
  start transaction;
  /*!80000 open lockers;
  each_locker: loop
    fetch lockers into v;
    if no_more then leave each_locker; end if;
    select count(*) into found from fence.held h where h.connection = v;
    set i = 1, spared = found > 0;
    while i <= n and spared do
      select count(*) into found from fence.held h where h.connection = v
        and h.lck = fence.nth(locks, i, '\n') and h.token < fence.nth_token(tokens, i);
      set i = i + 1, spared = found = 0;
    end while;
    if not spared then kill connection v; set ended = ended + 1; end if;
  end loop;
  close lockers;
  set no_more = false; */
  open blockers;
  each_one: loop
    fetch blockers into v;
    if no_more then leave each_one; end if;
    select count(*) into found from fence.session s
      join fence.boot b on b.one = fence.latest() and b.nonce = s.boot
     where s.connection = v and not s.stale and b.server = fence.here();
    set i = 1, spared = found > 0;
    while i <= n and spared do
      select count(*) into found from fence.held h where h.connection = v
        and h.lck = fence.nth(locks, i, '\n') and h.token < fence.nth_token(tokens, i);
      set i = i + 1, spared = found = 0;
    end while;
    if not spared then kill connection v; set ended = ended + 1; end if;
  end loop;
  close blockers;
  commit;
  select ended;
end
//
/* e649a0df96f01e79e4eda1e25c83c8a0 */ /*M! do 0 */ /*!80000 drop procedure if exists fence.clear_way */
//
create /*M! or replace */ definer = fence_owner@localhost procedure fence.clear_way(
    waiter bigint unsigned, gave_up boolean)
  modifies sql data sql security definer comment 'e649a0df96f01e79e4eda1e25c83c8a0'
begin
  declare ended, found int default 0;
  declare for_table, for_row, no_more boolean default false;
  declare v bigint unsigned;
  declare v_number bigint;
  declare older cursor for
    select distinct o.connection, s.number
      from fence.held mine
      join fence.held o on o.lck = mine.lck and o.token < mine.token
      join fence.session s on s.connection = o.connection
      join fence.boot b on b.one = fence.latest() and b.nonce = s.boot
      join information_schema.processlist pr on pr.id = o.connection
     where mine.connection = waiter
       and (for_table and not fence.is_keepable(s.number)
         or exists (select 1 from information_schema.innodb_trx t
           where t.trx_mysql_thread_id = o.connection and (for_table or t.trx_lock_structs > 0)));
  declare continue handler for not found set no_more = true;
  declare continue handler for 1094 begin end;
  set transaction isolation level read committed;
  start transaction;
  select count(*) into found from fence.held mine
    join fence.held o on o.lck = mine.lck and o.token < mine.token where mine.connection = waiter;
  if found > 0 then
    select count(*) > 0 into for_table from information_schema.processlist pr
     where pr.id = waiter and pr.state like 'Waiting for table%';
    select count(*) > 0 into for_row from information_schema.innodb_trx t
     where t.trx_mysql_thread_id = waiter and t.trx_state = 'LOCK WAIT';
  end if;
  if found > 0 and (for_table or for_row or gave_up) then
    open older;
    each_one: loop
      fetch older into v, v_number;
      if no_more then leave each_one; end if;
      select count(*) into found from fence.session s
       where s.connection = v and s.number = v_number;
      if found = 0 then iterate each_one; end if;
      kill connection v;
      set ended = ended + 1;
    end loop;
    close older;
  end if;
  commit;
  select ended;
end
//
/* a62db1ca0058bf5d68dab9e4846ba23c */ /*M! do 0 */ /*!80000 drop function if exists fence.refuse */
//
create /*M! or replace */ definer = fence_owner@localhost function fence.refuse(
    code char(5), told varchar(128), in_schema varchar(64), in_table varchar(64)) returns int
  no sql sql security definer comment 'a62db1ca0058bf5d68dab9e4846ba23c'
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
/* a979102e09db7d958ade9ea74753a78a */ /*M! do 0 */ /*!80000 drop procedure if exists fence.give_back */
//
create /*M! or replace */ definer = fence_owner@localhost procedure fence.give_back(
    p bigint unsigned, p_boot bigint, p_number bigint, skip boolean)
  modifies sql data sql security definer comment 'a979102e09db7d958ade9ea74753a78a'
begin
  declare v bigint unsigned;
  set session innodb_lock_wait_timeout = 1;
  set transaction isolation level read committed;
  start transaction;
  if skip then
    begin
      declare exit handler for 1205 /*!80000 , 3572 */ begin end;
      /*M! set session innodb_lock_wait_timeout = 0; */
      select s.connection into v from fence.session s
       where s.connection = p and s.boot = p_boot and s.number <= p_number
         for update /*!80000 nowait */;
    end;
  else
    select s.connection into v from fence.session s
     where s.connection = p and s.boot = p_boot and s.number <= p_number for update;
  end if;
  if v is not null then
    delete from fence.session where connection = p;
    delete from fence.held where connection = p;
    delete from fence.added where connection = p;
  end if;
  commit;
  select 1;
end
//
/* ab99b613d88865facc5edf72549b13ea */ /*M! do 0 */ /*!80000 drop procedure if exists fence.begin_era */
//
create /*M! or replace */ definer = fence_owner@localhost procedure fence.begin_era()
  modifies sql data sql security definer comment 'ab99b613d88865facc5edf72549b13ea'
begin
  declare lowest, v_nonce, v_era bigint;
  set session innodb_lock_wait_timeout = 1;
  set transaction isolation level read committed;
  start transaction;
  select f.floor into lowest from fence.floor f where f.one = 1 for update;
  select b.nonce into v_nonce
    from fence.boot b where b.one = fence.latest() and b.server = fence.here();
  select e.era into v_era from fence.era e where e.boot = v_nonce order by e.one desc limit 1;
  if v_era is null then
    delete from fence.session;
    delete from fence.added;
    delete from fence.held;
    insert into fence.held values (0, '', 0);
    replace into fence.hw
      values ('', 0, /*M! (select t.table_id from information_schema.innodb_sys_tables t
        where t.name = 'fence/hw') */ /*!80000 0 */, fence.fresh());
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
/* 631ca13be78819dfb7917575193f3818 */ /*M! do 0 */ /*!80000 drop procedure if exists fence.seed */
//
create /*M! or replace */ definer = fence_owner@localhost procedure fence.seed(
    in_era bigint, p_lock varbinary(256), p_token bigint)
  modifies sql data sql security definer comment '631ca13be78819dfb7917575193f3818'
begin
  set session innodb_lock_wait_timeout = 1;
  set transaction isolation level read committed;
  start transaction;
  if in_era = (select e.era from fence.era e join fence.boot b on b.nonce = e.boot
      where b.one = fence.latest() and b.server = fence.here() order by e.one desc limit 1) then
    insert into fence.hw values (p_lock, p_token, 0, in_era)
      on duplicate key update token = greatest(token, p_token), seen_era = in_era;
  end if;
  commit;
  select 1;
end
//
/* 9a571de3505dcd65ce4aa999f2b4ff40 */ /*M! do 0 */ /*!80000 drop procedure if exists fence.raise_floor */
//
create /*M! or replace */ definer = fence_owner@localhost procedure fence.raise_floor(to_token bigint)
  modifies sql data sql security definer comment '9a571de3505dcd65ce4aa999f2b4ff40'
begin
  declare removed bigint;
  set transaction isolation level read committed;
  start transaction;
  update fence.floor set floor = greatest(floor, to_token) where one = 1;
  delete from fence.hw
   where token < (select f.floor from fence.floor f where f.one = 1) and lck <> '';
  set removed = row_count();
  commit;
  select removed;
end
//
/* be1fde7a8c803bda86df8cb6f769c67e */ /*M! do 0 */ /*!80000 drop procedure if exists fence.retire */
//
create /*M! or replace */ definer = fence_owner@localhost procedure fence.retire(
    p bigint unsigned, p_boot bigint)
  modifies sql data sql security definer comment 'be1fde7a8c803bda86df8cb6f769c67e'
begin
  declare i int default 0;
  declare own varchar(128) default substring_index(user(), '@', 1);
  declare continue handler for 1094 begin end;
  if exists (select 1 from fence.boot b
      where b.one = fence.latest() and b.nonce = p_boot and b.started = fence.started()
        and b.server = fence.here()) then
    while i < 2000 and exists (select 1 from information_schema.processlist pr
        where pr.id = p and pr.user in (own, 'fence_owner')) do
      if i = 0 then kill connection p; end if;
      do sleep(0.001);
      set i = i + 1;
    end while;
  end if;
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
/* 7ceedfcc27c789e8d660c4c2f4fa571d */ /*M! do 0 */ /*!80000 drop procedure if exists fence.admit_many */
//
create /*M! or replace */ definer = fence_owner@localhost procedure fence.admit_many(
    requests blob, p_boot bigint)
  modifies sql data sql security definer comment '7ceedfcc27c789e8d660c4c2f4fa571d'
begin
  declare answers varbinary(255) default '';
  declare answer binary(1);
  declare at int default 1;
  declare line_end, found int;
  declare p, v_serial_max bigint unsigned;
  declare serial bigint unsigned default uuid_short();
  declare p_number, v_token, v_started, v_era, v_horizon, v_floor bigint;
  declare m_token, m_drained, m_seen, v_lowest bigint;
  declare v_lock varbinary(256);
  declare v_server varbinary(300);
  declare v_marks, v_made datetime;
  declare is_this_start, has_added boolean;
  set session innodb_lock_wait_timeout = /*M! 0 */ /*!80000 1 */,
    session lock_wait_timeout = /*M! 0 */ /*!80000 1 */, session time_zone = '+00:00';
  set transaction isolation level read committed;
  start transaction;
  work: begin
    declare exit handler for 1062, 1205, 1213 /*!80000 , 3572 */ begin
      rollback;
      set answers = '';
    end;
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
    select t.create_time, exists (select 1 from fence.added) into v_made, has_added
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
      /*!80000 select count(*) into found from fence.session where connection = p
        for update nowait; */
      request: begin
        if v_lock = '' then
          delete from fence.session where connection = p and boot = p_boot and number <= p_number;
          if row_count() > 0 then
            delete from fence.held where connection = p;
            if has_added then delete from fence.added where connection = p; end if;
          end if;
          set answer = 'o';
          leave request;
        end if;
        set m_token = null, m_drained = 0, m_seen = 0;
        select token, drained, seen_era into m_token, m_drained, m_seen
          from fence.hw where lck = v_lock for update /*!80000 nowait */;
        if v_token < v_floor or v_token < m_token or (m_seen <> v_era and v_token <= v_horizon) then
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
        if row_count() <> 1 then
          delete from fence.held where connection = p;
          if has_added then delete from fence.added where connection = p; end if;
        end if;
        insert into fence.held values (p, v_lock, v_token);
        select min(h.token) into v_lowest from fence.held h
         where h.lck = v_lock and h.token >= m_drained;
        if v_lowest < v_token then
          /*!80000 select count(*) into found
            from fence.held h straight_join fence.session s force index (primary)
              on h.connection = s.connection and h.lck = v_lock
             and h.token >= m_drained and h.token < v_token
           where not s.stale for update nowait; */
          update fence.held h straight_join fence.session s force index (primary)
              on h.connection = s.connection and h.lck = v_lock
             and h.token >= m_drained and h.token < v_token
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
/* 28319146ea74d8ae79edb011af2f9395 */ /*M! do 0 */ /*!80000 drop procedure if exists fence.marks_after */
//
create /*M! or replace */ definer = fence_owner@localhost procedure fence.marks_after(
    p_lock varbinary(256), most int)
  reads sql data sql security definer comment '28319146ea74d8ae79edb011af2f9395'
begin
  select h.lck, h.token from fence.hw h where h.lck > p_lock order by h.lck limit most;
end
//
/* 7a8b58a1e712d8bb0ba31797e9b4ca3a */ /*M! do 0 */ /*!80000 drop procedure if exists fence.raise_horizon */
//
create /*M! or replace */ definer = fence_owner@localhost procedure fence.raise_horizon(p_token bigint)
  modifies sql data sql security definer comment '7a8b58a1e712d8bb0ba31797e9b4ca3a'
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
     or t.table_name = 'floor' and t.table_comment = 'lockd fence, version 5');
  if v_horizon is not null and is_installed then
    set v_horizon = greatest(v_horizon, p_token);
    update fence.hw set seen_era = v_era where lck = '';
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
/* a3a1fd3802b247dbbf7cb7c1d1e1c641 */ /*M! do 0 */ /*!80000 drop procedure if exists fence.remove_orphans */
//
create /*M! or replace */ definer = fence_owner@localhost procedure fence.remove_orphans()
  modifies sql data sql security definer comment 'a3a1fd3802b247dbbf7cb7c1d1e1c641'
begin
  declare found int;
  declare v bigint unsigned;
  declare no_more boolean default false;
  declare orphans cursor for
    select s.connection from fence.session s
     where s.connection not in (select pr.id from information_schema.processlist pr);
  declare continue handler for not found set no_more = true;
  set session innodb_lock_wait_timeout = /*M! 0 */ /*!80000 1 */, session lock_wait_timeout = 1;
  open orphans;
  each_one: loop
    fetch orphans into v;
    if no_more then leave each_one; end if;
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
/* a0114af10280335da71e376fc9adeb63 */ /*M! do 0 */ /*!80000 drop procedure if exists fence.look_at_rights */
//
create /*M! or replace */ definer = fence_owner@localhost procedure fence.look_at_rights(
    in_schema varchar(64), in_table varchar(64), wanted varchar(400))
  reads sql data sql security definer comment 'a0114af10280335da71e376fc9adeb63'
begin
  select held.grantee, held.scope,
         group_concat(distinct held.privilege_type order by held.privilege_type separator ', ')
    from (
      select u.grantee, '*.*' as scope, u.privilege_type from information_schema.user_privileges u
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
/* 4161f727c4fb736eae444c756f6b1f95 */ /*M! do 0 */ /*!80000 drop procedure if exists fence.look_at_guarded */
//
create /*M! or replace */ definer = fence_owner@localhost procedure fence.look_at_guarded()
  reads sql data sql security definer comment '4161f727c4fb736eae444c756f6b1f95'
begin
  select t.db, t.table_name from mysql.tables_priv t
   where t.user = 'fence_owner' and find_in_set('Trigger', t.table_priv) order by t.db, t.table_name;
end
//
/* 5ce06be3d4e1857afb7ea6f3f45fd2d7 */ /*M! do 0 */ /*!80000 drop procedure if exists fence.look_at_table */
//
create /*M! or replace */ definer = fence_owner@localhost procedure fence.look_at_table(
    in_schema varchar(64), in_table varchar(64))
  reads sql data sql security definer comment '5ce06be3d4e1857afb7ea6f3f45fd2d7'
begin
  select t.engine, g.event_manipulation, g.action_statement, g.definer, g.action_timing,
         t.table_type, g.trigger_name
    from information_schema.tables t
    left join information_schema.triggers g
      on g.event_object_schema = in_schema and g.event_object_table = in_table
     and g.trigger_name like 'fenc%'
   where t.table_schema = in_schema and t.table_name = in_table;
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
/* 6bf920ce500ec2c941dcea9b43a5d12f */ /*M! do 0 */ /*!80000 drop procedure if exists fence.look_at_column */
//
create /*M! or replace */ definer = fence_owner@localhost procedure fence.look_at_column(
    in_schema varchar(64), in_table varchar(64), in_column varchar(64))
  reads sql data sql security definer comment '6bf920ce500ec2c941dcea9b43a5d12f'
begin
  select c.data_type, c.collation_name from information_schema.columns c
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
/* 5055ade77dbcd1b9c2909998ae251f97 */ /*M! do 0 */ /*!80000 drop procedure if exists fence.look_at_cascades */
//
create /*M! or replace */ definer = fence_owner@localhost procedure fence.look_at_cascades(
    in_schema varchar(64), in_table varchar(64))
  reads sql data sql security definer comment '5055ade77dbcd1b9c2909998ae251f97'
begin
  /*M! select k.constraint_name, k.referenced_table_schema, k.referenced_table_name,
         group_concat(k.column_name, char(10), k.referenced_column_name separator '\n')
    from information_schema.key_column_usage k
    join information_schema.innodb_sys_foreign f
      on k.constraint_name in (f.id, substring(f.id, locate('/', f.id) + 1))
     and convert(cast(cast(substring_index(f.for_name, '/', 1) as binary) as char character set
           filename) using utf8mb4) = in_schema
     and convert(cast(cast(substring_index(f.for_name, '/', -1) as binary) as char character set
           filename) using utf8mb4) = in_table
   where k.constraint_schema = in_schema and k.table_name = in_table
     and k.referenced_table_name is not null and f.type & 15 <> 0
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
/* b7d56bc6b5b9a8c4795ef723a6270fc6 */ /*M! do 0 */ /*!80000 drop procedure if exists fence.check_column */
//
create /*M! or replace */ definer = fence_owner@localhost procedure fence.check_column(
    in_schema varchar(64), in_table varchar(64), in_column varchar(64))
  reads sql data sql security definer comment 'b7d56bc6b5b9a8c4795ef723a6270fc6'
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
drop procedure if exists fence.upgrade
//
create procedure fence.upgrade() modifies sql data sql security invoker
  if not exists (select 1 from information_schema.tables t where t.table_schema = 'fence'
      and t.table_name = 'floor' and t.table_comment = 'lockd fence, version 5') then
    alter table fence.floor comment = 'lockd fence, version 5';
  end if
//
call fence.upgrade()
//
drop procedure fence.upgrade
//
create user if not exists `fence_gateway`@'%'
//
grant execute on procedure fence.identify to `fence_gateway`@'%'
//
grant execute on procedure fence.admit to `fence_gateway`@'%'
//
grant execute on procedure fence.evict to `fence_gateway`@'%'
//
grant execute on procedure fence.clear_way to `fence_gateway`@'%'
//
grant execute on procedure fence.vouch to `fence_gateway`@'%'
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
grant execute on procedure fence.look_at_cascades to `fence_gateway`@'%'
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
grant execute on procedure fence.check_kept to `fence_gateway`@'%'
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
  declare carried varbinary(8192) default null;
  declare its_boot, its_number, its_start bigint;
  declare told varchar(500) character set utf8mb4;
  begin
    declare continue handler for 1442
      select s.stale, s.carried, s.boot, s.number, s.started,
             uuid_short() between s.serial_min and s.serial_max
        into is_stale, carried, its_boot, its_number, its_start, is_of_this_start
        from fence.session s
       where s.connection = connection_id()
         and s.server = concat(@@hostname, ':', @@port, '/', @@global.server_id)
         lock in share mode;
    select s.stale, s.carried, s.boot, s.number, s.started,
           uuid_short() between s.serial_min and s.serial_max
      into is_stale, carried, its_boot, its_number, its_start, is_of_this_start
      from fence.session s
     where s.connection = connection_id()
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
    set told = coalesce(left(told, 128), 'stale ticket');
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
      set told = left(concat('a write to shop.orders needs a ticket of shop/orders/%, and has ', coalesce(concat('only tickets of other locks: ', cast(replace(trim(x'0a' from carried), x'0a', x'2c20') as char character set utf8mb4)), 'none')), 128);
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
  declare carried varbinary(8192) default null;
  declare its_boot, its_number, its_start bigint;
  declare told varchar(500) character set utf8mb4;
  begin
    declare continue handler for 1442
      select s.stale, s.carried, s.boot, s.number, s.started,
             uuid_short() between s.serial_min and s.serial_max
        into is_stale, carried, its_boot, its_number, its_start, is_of_this_start
        from fence.session s
       where s.connection = connection_id()
         and s.server = concat(@@hostname, ':', @@port, '/', @@global.server_id)
         lock in share mode;
    select s.stale, s.carried, s.boot, s.number, s.started,
           uuid_short() between s.serial_min and s.serial_max
      into is_stale, carried, its_boot, its_number, its_start, is_of_this_start
      from fence.session s
     where s.connection = connection_id()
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
    set told = coalesce(left(told, 128), 'stale ticket');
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
      set told = left(concat('a write to shop.orders needs a ticket of shop/orders/%, and has ', coalesce(concat('only tickets of other locks: ', cast(replace(trim(x'0a' from carried), x'0a', x'2c20') as char character set utf8mb4)), 'none')), 128);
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
  declare carried varbinary(8192) default null;
  declare its_boot, its_number, its_start bigint;
  declare told varchar(500) character set utf8mb4;
  begin
    declare continue handler for 1442
      select s.stale, s.carried, s.boot, s.number, s.started,
             uuid_short() between s.serial_min and s.serial_max
        into is_stale, carried, its_boot, its_number, its_start, is_of_this_start
        from fence.session s
       where s.connection = connection_id()
         and s.server = concat(@@hostname, ':', @@port, '/', @@global.server_id)
         lock in share mode;
    select s.stale, s.carried, s.boot, s.number, s.started,
           uuid_short() between s.serial_min and s.serial_max
      into is_stale, carried, its_boot, its_number, its_start, is_of_this_start
      from fence.session s
     where s.connection = connection_id()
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
    set told = coalesce(left(told, 128), 'stale ticket');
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
      set told = left(concat('a write to shop.orders needs a ticket of shop/orders/%, and has ', coalesce(concat('only tickets of other locks: ', cast(replace(trim(x'0a' from carried), x'0a', x'2c20') as char character set utf8mb4)), 'none')), 128);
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
  declare carried varbinary(8192) default null;
  declare its_boot, its_number, its_start bigint;
  declare told varchar(500) character set utf8mb4;
  begin
    declare continue handler for 1442
      select s.stale, s.carried, s.boot, s.number, s.started,
             uuid_short() between s.serial_min and s.serial_max
        into is_stale, carried, its_boot, its_number, its_start, is_of_this_start
        from fence.session s
       where s.connection = connection_id()
         and s.server = concat(@@hostname, ':', @@port, '/', @@global.server_id)
         lock in share mode;
    select s.stale, s.carried, s.boot, s.number, s.started,
           uuid_short() between s.serial_min and s.serial_max
      into is_stale, carried, its_boot, its_number, its_start, is_of_this_start
      from fence.session s
     where s.connection = connection_id()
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
    set told = coalesce(left(told, 128), 'stale ticket');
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
      set told = left(concat('a write to shop.orders needs a ticket of shop/orders/%, and has ', coalesce(concat('only tickets of other locks: ', cast(replace(trim(x'0a' from carried), x'0a', x'2c20') as char character set utf8mb4)), 'none')), 128);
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
  declare carried varbinary(8192) default null;
  declare its_boot, its_number, its_start bigint;
  declare told varchar(500) character set utf8mb4;
  begin
    declare continue handler for 1442
      select s.stale, s.carried, s.boot, s.number, s.started,
             uuid_short() between s.serial_min and s.serial_max
        into is_stale, carried, its_boot, its_number, its_start, is_of_this_start
        from fence.session s
       where s.connection = connection_id()
         and s.server = concat(@@hostname, ':', @@port, '/', @@global.server_id)
         lock in share mode;
    select s.stale, s.carried, s.boot, s.number, s.started,
           uuid_short() between s.serial_min and s.serial_max
      into is_stale, carried, its_boot, its_number, its_start, is_of_this_start
      from fence.session s
     where s.connection = connection_id()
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
    set told = coalesce(left(told, 128), 'stale ticket');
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
      set told = left(concat('a write to shop.orders needs a ticket of shop/orders/%, and has ', coalesce(concat('only tickets of other locks: ', cast(replace(trim(x'0a' from carried), x'0a', x'2c20') as char character set utf8mb4)), 'none')), 128);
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
  declare carried varbinary(8192) default null;
  declare its_boot, its_number, its_start bigint;
  declare told varchar(500) character set utf8mb4;
  begin
    declare continue handler for 1442
      select s.stale, s.carried, s.boot, s.number, s.started,
             uuid_short() between s.serial_min and s.serial_max
        into is_stale, carried, its_boot, its_number, its_start, is_of_this_start
        from fence.session s
       where s.connection = connection_id()
         and s.server = concat(@@hostname, ':', @@port, '/', @@global.server_id)
         lock in share mode;
    select s.stale, s.carried, s.boot, s.number, s.started,
           uuid_short() between s.serial_min and s.serial_max
      into is_stale, carried, its_boot, its_number, its_start, is_of_this_start
      from fence.session s
     where s.connection = connection_id()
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
    set told = coalesce(left(told, 128), 'stale ticket');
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
      set told = left(concat('a write to shop.orders needs a ticket of shop/orders/%, and has ', coalesce(concat('only tickets of other locks: ', cast(replace(trim(x'0a' from carried), x'0a', x'2c20') as char character set utf8mb4)), 'none')), 128);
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
  declare carried varbinary(8192) default null;
  declare its_boot, its_number, its_start bigint;
  declare told varchar(500) character set utf8mb4;
  begin
    declare continue handler for 1442
      select s.stale, s.carried, s.boot, s.number, s.started,
             uuid_short() between s.serial_min and s.serial_max
        into is_stale, carried, its_boot, its_number, its_start, is_of_this_start
        from fence.session s
       where s.connection = connection_id()
         and s.server = concat(@@hostname, ':', @@port, '/', @@global.server_id)
         lock in share mode;
    select s.stale, s.carried, s.boot, s.number, s.started,
           uuid_short() between s.serial_min and s.serial_max
      into is_stale, carried, its_boot, its_number, its_start, is_of_this_start
      from fence.session s
     where s.connection = connection_id()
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
    set told = coalesce(left(told, 128), 'stale ticket');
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
      set told = left(concat('a write to shop.stock needs a ticket of shop/stock/%, and has ', coalesce(concat('only tickets of other locks: ', cast(replace(trim(x'0a' from carried), x'0a', x'2c20') as char character set utf8mb4)), 'none')), 128);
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
  declare carried varbinary(8192) default null;
  declare its_boot, its_number, its_start bigint;
  declare told varchar(500) character set utf8mb4;
  begin
    declare continue handler for 1442
      select s.stale, s.carried, s.boot, s.number, s.started,
             uuid_short() between s.serial_min and s.serial_max
        into is_stale, carried, its_boot, its_number, its_start, is_of_this_start
        from fence.session s
       where s.connection = connection_id()
         and s.server = concat(@@hostname, ':', @@port, '/', @@global.server_id)
         lock in share mode;
    select s.stale, s.carried, s.boot, s.number, s.started,
           uuid_short() between s.serial_min and s.serial_max
      into is_stale, carried, its_boot, its_number, its_start, is_of_this_start
      from fence.session s
     where s.connection = connection_id()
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
    set told = coalesce(left(told, 128), 'stale ticket');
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
      set told = left(concat('a write to shop.stock needs a ticket of shop/stock/%, and has ', coalesce(concat('only tickets of other locks: ', cast(replace(trim(x'0a' from carried), x'0a', x'2c20') as char character set utf8mb4)), 'none')), 128);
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
  declare carried varbinary(8192) default null;
  declare its_boot, its_number, its_start bigint;
  declare told varchar(500) character set utf8mb4;
  begin
    declare continue handler for 1442
      select s.stale, s.carried, s.boot, s.number, s.started,
             uuid_short() between s.serial_min and s.serial_max
        into is_stale, carried, its_boot, its_number, its_start, is_of_this_start
        from fence.session s
       where s.connection = connection_id()
         and s.server = concat(@@hostname, ':', @@port, '/', @@global.server_id)
         lock in share mode;
    select s.stale, s.carried, s.boot, s.number, s.started,
           uuid_short() between s.serial_min and s.serial_max
      into is_stale, carried, its_boot, its_number, its_start, is_of_this_start
      from fence.session s
     where s.connection = connection_id()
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
    set told = coalesce(left(told, 128), 'stale ticket');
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
      set told = left(concat('a write to shop.stock needs a ticket of shop/stock/%, and has ', coalesce(concat('only tickets of other locks: ', cast(replace(trim(x'0a' from carried), x'0a', x'2c20') as char character set utf8mb4)), 'none')), 128);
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
  declare carried varbinary(8192) default null;
  declare its_boot, its_number, its_start bigint;
  declare told varchar(500) character set utf8mb4;
  begin
    declare continue handler for 1442
      select s.stale, s.carried, s.boot, s.number, s.started,
             uuid_short() between s.serial_min and s.serial_max
        into is_stale, carried, its_boot, its_number, its_start, is_of_this_start
        from fence.session s
       where s.connection = connection_id()
         and s.server = concat(@@hostname, ':', @@port, '/', @@global.server_id)
         lock in share mode;
    select s.stale, s.carried, s.boot, s.number, s.started,
           uuid_short() between s.serial_min and s.serial_max
      into is_stale, carried, its_boot, its_number, its_start, is_of_this_start
      from fence.session s
     where s.connection = connection_id()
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
    set told = coalesce(left(told, 128), 'stale ticket');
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
      set told = left(concat('a write to shop.stock needs a ticket of shop/stock/%, and has ', coalesce(concat('only tickets of other locks: ', cast(replace(trim(x'0a' from carried), x'0a', x'2c20') as char character set utf8mb4)), 'none')), 128);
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
  declare carried varbinary(8192) default null;
  declare its_boot, its_number, its_start bigint;
  declare told varchar(500) character set utf8mb4;
  begin
    declare continue handler for 1442
      select s.stale, s.carried, s.boot, s.number, s.started,
             uuid_short() between s.serial_min and s.serial_max
        into is_stale, carried, its_boot, its_number, its_start, is_of_this_start
        from fence.session s
       where s.connection = connection_id()
         and s.server = concat(@@hostname, ':', @@port, '/', @@global.server_id)
         lock in share mode;
    select s.stale, s.carried, s.boot, s.number, s.started,
           uuid_short() between s.serial_min and s.serial_max
      into is_stale, carried, its_boot, its_number, its_start, is_of_this_start
      from fence.session s
     where s.connection = connection_id()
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
    set told = coalesce(left(told, 128), 'stale ticket');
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
      set told = left(concat('a write to shop.stock needs a ticket of shop/stock/%, and has ', coalesce(concat('only tickets of other locks: ', cast(replace(trim(x'0a' from carried), x'0a', x'2c20') as char character set utf8mb4)), 'none')), 128);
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
  declare carried varbinary(8192) default null;
  declare its_boot, its_number, its_start bigint;
  declare told varchar(500) character set utf8mb4;
  begin
    declare continue handler for 1442
      select s.stale, s.carried, s.boot, s.number, s.started,
             uuid_short() between s.serial_min and s.serial_max
        into is_stale, carried, its_boot, its_number, its_start, is_of_this_start
        from fence.session s
       where s.connection = connection_id()
         and s.server = concat(@@hostname, ':', @@port, '/', @@global.server_id)
         lock in share mode;
    select s.stale, s.carried, s.boot, s.number, s.started,
           uuid_short() between s.serial_min and s.serial_max
      into is_stale, carried, its_boot, its_number, its_start, is_of_this_start
      from fence.session s
     where s.connection = connection_id()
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
    set told = coalesce(left(told, 128), 'stale ticket');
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
      set told = left(concat('a write to shop.stock needs a ticket of shop/stock/%, and has ', coalesce(concat('only tickets of other locks: ', cast(replace(trim(x'0a' from carried), x'0a', x'2c20') as char character set utf8mb4)), 'none')), 128);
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
