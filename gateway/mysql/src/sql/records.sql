-- The procedures that describe ended holders and marks for operators. No admission depends on them.

-- Appends a line of JSON to @fence_ended for an old holder that is about to be killed. An idle
-- connection that blocks nothing is left out, because its gateway may only have kept the
-- registration of a finished holder. No condition reaches the caller's handlers.
create or replace definer = fence_owner@localhost procedure fence.note_ended(
    p bigint unsigned, is_blocking boolean)
  reads sql data sql security definer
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

-- Lists the marks of the locks in a JSON array of hexadecimal names, without counting sessions.
create or replace definer = fence_owner@localhost procedure fence.marks_of(locks mediumtext)
  reads sql data sql security definer
  select cast(h.lck as char character set utf8mb4) as lck, h.token, h.drained,
         0 as sessions, 0 as stale_sessions
    from json_table(locks, '$[*]' columns (lck varchar(512) path '$')) w
    straight_join fence.hw h force index (primary) on h.lck = unhex(w.lck)
   where h.token > 0
//

-- Lists the marks with the highest tokens, in the form of fence.marks.
create or replace definer = fence_owner@localhost procedure fence.newest_marks(most int)
  reads sql data sql security definer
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
