do $lockd$ begin
  if current_setting('fence.joined', true) = 'yes' and to_regrole('fence_owner') is not null then
    revoke fence_owner from current_user;
  end if;
  perform set_config('fence.joined', '', true);
end $lockd$;
