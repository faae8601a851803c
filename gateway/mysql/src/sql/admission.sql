-- The procedures that admit connections and end stale writers.

-- Admits a set of tickets, sorted by lock: shuts out lower tokens, waits up to wait_s seconds for
-- their writers, and records the tickets for the connection. With number 0 it records nothing, and
-- only waits until the connection's row could be inserted. With adds, the connection's transaction
-- has locked that row, and the set extends its tickets. One transaction; idempotent; any gateway
-- may call it. While other connections are bound by lower tokens, it only raises the marks.
create or replace definer = fence_owner@localhost procedure fence.advance(
    locks varbinary(16500), tokens varbinary(1400), n int, p bigint unsigned, p_boot bigint,
    p_number bigint, wait_s int, adds boolean)
  modifies sql data sql security definer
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

-- Replaces the tickets of a connection.
create or replace definer = fence_owner@localhost procedure fence.admit(
    locks varbinary(16500), tokens varbinary(1400), n int, p bigint unsigned, p_boot bigint,
    p_number bigint, wait_s int)
  modifies sql data sql security definer
  call fence.advance(locks, tokens, n, p, p_boot, p_number, wait_s, false)
//

-- Adds tickets to a connection whose open transaction has already written under its current ones.
create or replace definer = fence_owner@localhost procedure fence.admit_more(
    locks varbinary(16500), tokens varbinary(1400), n int, p bigint unsigned, p_boot bigint,
    p_number bigint, wait_s int)
  modifies sql data sql security definer
  call fence.advance(locks, tokens, n, p, p_boot, p_number, wait_s, true)
//

-- Whether a connection's row in fence.session is locked, as it is after a write in its open
-- transaction.
create or replace definer = fence_owner@localhost procedure fence.is_writing(p bigint unsigned)
  modifies sql data sql security definer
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

-- Kills the connections that block the gateway's connection `waiter`, which is admitting these
-- tickets or, if there are none, beginning an era. Victims are writers with lower tokens, and
-- connections without valid tickets, which should hold no lock in the fence. Connections whose
-- tickets are all current are spared. MySQL without its performance schema does not report lock
-- waits, so there any writer counts as a blocker.
create or replace definer = fence_owner@localhost procedure fence.evict(
    locks varbinary(16500), tokens varbinary(1400), n int, waiter bigint unsigned)
  modifies sql data sql security definer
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

-- Removes a session's tickets. The call names the number of their admission, so that a late call
-- cannot remove newer tickets. With skip, does not wait for the connection's open transaction.
create or replace definer = fence_owner@localhost procedure fence.give_back(
    p bigint unsigned, p_boot bigint, p_number bigint, skip boolean)
  modifies sql data sql security definer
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

-- Kills the server thread of a broken gateway connection and waits for its end, so that its calls
-- in flight cannot take effect later.
create or replace definer = fence_owner@localhost procedure fence.retire(
    p bigint unsigned, p_boot bigint)
  modifies sql data sql security definer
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

-- Whether any session may still write under a lower token of this lock.
create or replace definer = fence_owner@localhost procedure fence.is_behind(
    p_lock varbinary(256), p_token bigint)
  reads sql data sql security definer
begin
  set transaction isolation level read committed;
  select exists (select 1 from fence.hw h where h.lck = p_lock and h.drained < p_token);
end
//

-- Returns the proof that makes a MariaDB client trust a self-signed certificate: a digest of the
-- password's hash, the login's nonce and the certificate. The gateway has its own certificate, but
-- only the server knows the hash. Returns NULL if the account has no suitable password.
--
-- `account` is the CURRENT_USER() of the connection p. It must have that connection's user name, so
-- that no caller gets a digest for an account that has not logged in.
create or replace definer = fence_owner@localhost procedure fence.vouch_for(
    p bigint unsigned, account varbinary(2000), scramble varbinary(64), certificate blob)
  reads sql data sql security definer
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

-- Like fence.vouch_for, for connections that refuse to name their account. Guesses the account from
-- the name of the client's host.
create or replace definer = fence_owner@localhost procedure fence.vouch(
    p bigint unsigned, scramble varbinary(64), certificate blob)
  reads sql data sql security definer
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

-- Returns the highest token that this fence has ever admitted.
create or replace definer = fence_owner@localhost procedure fence.highest()
  reads sql data sql security definer
begin
  select greatest(f.floor, coalesce((select max(h.token) from fence.hw h), 0))
    from fence.floor f where f.one = 1;
end
//

-- Lists the marks, for `gateway fences`.
create or replace definer = fence_owner@localhost procedure fence.marks(most int)
  reads sql data sql security definer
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
