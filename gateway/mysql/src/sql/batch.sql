-- Admits or releases the tickets of several connections in one transaction, and so with one sync of
-- the log.
--
-- Each line of `requests` has a connection id, the sequence number of its ticket registration and a
-- token, in 20 digits each, and then the lock name. A line without a lock name releases the
-- connection's tickets. The answer has a letter for each line: a (admitted, and the mark rose), o
-- (done) or - (left to fence.admit).
--
-- Each request has the effect of fence.advance or fence.give_back. This procedure never waits for a
-- database lock: on a conflict, the whole batch is rolled back and the answer is empty. MySQL
-- cannot avoid waiting for a table lock or a gap lock, and times out after a second.
create or replace definer = fence_owner@localhost procedure fence.admit_many(
    requests blob, p_boot bigint)
  modifies sql data sql security definer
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
