-- Members of fence_owner can change its objects. An administrator that is not a superuser becomes a
-- member until the end of this transaction.
do $lockd$
declare
  own text := quote_ident(current_user);
  options text := case when current_setting('server_version_num')::int >= 160000
    then ' with inherit true, set true' else '' end;
begin
  if to_regrole('fence_owner') is null or pg_has_role('fence_owner', 'usage') then return; end if;
  begin
    execute format('grant fence_owner to %s%s', own, options);
  -- The server reports an internal error, "no possible grantors", if the right to grant a role
  -- comes from a membership that is not inherited. A creator has such a membership in its roles.
  exception when insufficient_privilege or internal_error then
    raise exception '% may not change what belongs to the role fence_owner%', own,
        case when sqlstate = 'XX000' then ' (' || sqlerrm || ')' else '' end
      using errcode = 'insufficient_privilege', hint = format('Run this as the administrator who '
        'installed the first fence on this server%s. A fence of lockd 0.4.0 or earlier loses its '
        'administrator in an upgrade to PostgreSQL 16 or later. Or, as a superuser or through your '
        'provider: grant fence_owner to %s with admin option%s;',
        (select ', ' || string_agg(distinct r.oid::regrole::text, ' or ')
           from pg_auth_members m join pg_roles r on r.oid = m.member
          where m.roleid = to_regrole('fence_owner') and m.admin_option and r.rolcanlogin),
        own, case when options <> '' then ', inherit false' end);
  end;
  perform set_config('fence.joined', 'yes', true);
  if not pg_has_role('fence_owner', 'usage') then
    raise exception '% does not inherit the rights of roles that it belongs to', own
      using errcode = 'insufficient_privilege', hint = format('alter role %s inherit;', own);
  end if;
end $lockd$;
