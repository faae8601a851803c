-- Records that the server has had a replica, which turns `failover` on by default. The record is
-- the function's comment; cells.sql explains that, and the name.
create or replace function fence.rows_record_replica() returns void
language plpgsql security definer set search_path = pg_catalog, fence, pg_temp
set lock_timeout = '1s' as $$
begin
  if obj_description('fence.rows_record_replica'::regproc, 'pg_proc') is null then
    comment on function fence.rows_record_replica is 'the server has had a replica';
  end if;
end $$;

-- The replica may be gone when the first gateway looks, as is a subscription after a switchover.
do $lockd$ begin
  if current_setting('wal_level') = 'logical' and ({has_replica}) then
    comment on function fence.rows_record_replica is 'the server has had a replica';
  end if;
exception when insufficient_privilege or feature_not_supported then
  null; -- A gateway that cannot look either leaves `failover` on.
end $lockd$;
