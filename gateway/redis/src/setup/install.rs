//! `gateway install`: creates the fence's users, and saves them. It changes nothing until all
//! checks have passed.

use gateway_core::config::Endpoint;
use gateway_core::net::tasks::Boxed;
use gateway_core::net::upstream::{CallError, InstallError};
use gateway_core::telemetry::findings::Finding;

use super::administrator::{NodeStep, SetupError};
use super::nodes::{Node, Nodes};
use super::persistence::HOW_TO_SAVE;
use super::preflight::{NEW_ADMINISTRATOR, Obstacle};
use super::replay::{Replay, Rights};
use super::{data, persistence, preflight, saved_users, support};
use crate::config::RedisConfig;
use crate::fence::acl::{restricted, serves_everybody};
use crate::fence::hash::Connected;
use crate::fence::profile::Profile;
use crate::fence::seal_user::note_rules;
use crate::fence::{history, rule_change};
use crate::rules::FENCE_KEY;
use crate::wire::link::{Batch, Link, fact, refused};
use crate::wire::resp::Value;

/// Rights of the gateway's own user. Its passwords are not reset, because other gateways may log
/// in with them.
const GATEWAY_RIGHTS: &[&str] = &[
    "resetkeys",
    "resetchannels",
    "clearselectors",
    "on",
    "-@all",
    "+multi",
    "+exec",
    "+discard",
    "+watch",
    "+unwatch",
    "+hmget",
    "+hset",
    "+hscan",
    "+hdel",
    "+acl|setuser",
    "+acl|deluser",
    "+acl|users",
    "+acl|getuser",
    "+acl|dryrun",
    "+acl|whoami",
    "+acl|save",
    "+client|list",
    "+client|unblock",
    "+client|kill",
    "+client|setname",
    "+client|id",
    "+info",
    "+ping",
    "+config|get",
    "+command",
    "+module|list",
];

/// Builds the idempotent commands for the users of the gateway and the applications.
fn commands_for(config: &RedisConfig, profile: &Profile) -> Vec<Vec<String>> {
    let mut gateway = set_user(&config.user);
    gateway.extend(GATEWAY_RIGHTS.iter().map(|&word| word.to_owned()));
    gateway.push(format!("~{}", FENCE_KEY));
    gateway.push(format!(">{}", config.password));
    let mut commands = vec![gateway, note_rules(&config.rules)];
    commands.extend(config.users.iter().map(|user| {
        let mut command = set_user(&user.name);
        command.push("on".to_owned());
        if let Some(password) = &user.password {
            command.extend(["resetpass".to_owned(), format!(">{password}")]);
        }
        command.extend(profile.rights(config, user, []));
        command
    }));
    commands
}

/// Moves the commands for the user `runner` to the end, because they may take away its right to
/// run the others.
fn put_last(commands: &mut [Vec<String>], runner: &str) {
    commands.sort_by_key(|command| command.get(2).is_some_and(|user| user == runner));
}

fn owned(command: &str) -> Vec<String> {
    command.split(' ').map(str::to_owned).collect()
}

fn set_user(name: &str) -> Vec<String> {
    ["ACL", "SETUSER", name].map(str::to_owned).to_vec()
}

/// Returns the commands as lines for `redis-cli`, for a server without modules or database limits.
#[must_use]
pub fn text(config: &RedisConfig) -> String {
    if config.is_in_data() {
        return data::installation(config).join(" ") + "\n";
    }
    let mut commands = commands_for(config, &Profile::default());
    put_last(&mut commands, "default");
    if !serves_everybody(&config.users) {
        // The server is unknown, so assume one that needs all rights to keep its data.
        commands.push(owned("ACL SETUSER default off"));
        commands.push(owned("CLIENT KILL USER default"));
        commands.push([set_user("default"), Rights::All.rules()].concat());
    }
    let mut text = String::new();
    for command in commands {
        let words: Vec<_> = command.iter().map(|word| quoted(word)).collect();
        text += &words.join(" ");
        text.push('\n');
    }
    text
}

/// The choices of a first installation that come from the command line.
#[derive(Clone, Copy)]
pub struct Options {
    /// Install although the server cannot save its users.
    pub leaves_users_unsaved: bool,
    /// Install although that disables the user `default`. No flag sets this.
    pub disables_default: bool,
}

/// Installs the fence on every node of a deployment that the caller has created itself, as the
/// administrator of `admin` or else as the gateway's own user. Returns notes for the operator.
///
/// # Errors
/// [`InstallError`].
pub fn install<'a>(
    config: &'a RedisConfig,
    admin: Option<&'a str>,
) -> Boxed<'a, Result<Vec<Finding>, InstallError>> {
    let options = Options {
        leaves_users_unsaved: true,
        disables_default: true,
    };
    install_with(config, admin, options)
}

/// Like [`install`], with options.
pub fn install_with<'a>(
    config: &'a RedisConfig,
    admin: Option<&'a str>,
    options: Options,
) -> Boxed<'a, Result<Vec<Finding>, InstallError>> {
    Box::pin(async move { Ok(run(config, admin, options).await?) })
}

async fn run(
    config: &RedisConfig,
    admin: Option<&str>,
    options: Options,
) -> Result<Vec<Finding>, SetupError> {
    if config.is_in_data() {
        return Ok(data::install(config, admin).await?);
    }
    let (mut plans, has_several_nodes) = (Vec::new(), config.has_several_nodes());
    for node in Nodes::reach(config, admin).await?.all(config)? {
        let endpoint = node.endpoint.clone();
        plans.push(match Plan::new(node, has_several_nodes, options).await {
            Err(error) if has_several_nodes => {
                return Err(SetupError::at(NodeStep::Preflight(endpoint), error));
            }
            plan => plan?,
        });
    }
    require_no_obstacle(&plans, has_several_nodes)?;
    // Replicas come first, so the last node is a primary if there is one.
    if let Some(last) = plans.last_mut() {
        preflight::require(support::role(&mut last.node.link).await?)?;
    }
    // Only a save shows whether the file can be written. It replaces the file, so it comes last.
    for plan in plans.iter_mut().filter(|plan| plan.must_save) {
        plan.test_saving().await?;
    }
    require_no_obstacle(&plans, has_several_nodes)?;
    let mut all_notes = Vec::new();
    for mut plan in plans {
        let mut link = plan.apply().await?;
        let failure = persistence::save(&mut link).await?;
        let mut notes = Vec::from_iter(failure.iter().map(|reason| {
            let what =
                format!("the users are not saved ({reason}), so a restart undoes this change");
            Finding::note(what, Some(HOW_TO_SAVE.into()))
        }));
        notes.extend(self::notes(&mut link, config).await?);
        let was_lossy = plan.replay.loses_transactions() && !plan.replay.is_enabled();
        if was_lossy && failure.is_some() {
            let what = "with the users that were saved until now, a restart loses the writes of \
                        transactions and scripts";
            notes.push(Finding::note(what, Some("save the users now".into())));
        }
        for note in notes {
            if !all_notes.contains(&note) {
                all_notes.push(note);
            }
        }
        if plan.node.is_primary {
            all_notes.extend(uncovered_replicas(&mut link, config).await?);
            // Update the rights of current holders to the new guard rules. If that fails, the next
            // admission does it.
            let _ =
                rule_change::apply(&mut Connected::new(link, config), config, &plan.profile).await;
        }
    }
    Ok(all_notes)
}

/// Fails with the obstacles of all nodes. One that several nodes share is listed once.
fn require_no_obstacle(plans: &[Plan], names_nodes: bool) -> Result<(), InstallError> {
    let mut all: Vec<(&Obstacle, Vec<&Endpoint>)> = Vec::new();
    for plan in plans {
        for obstacle in &plan.obstacles {
            match all.iter_mut().find(|(known, _)| *known == obstacle) {
                Some((_, nodes)) => nodes.push(&plan.node.endpoint),
                None => all.push((obstacle, vec![&plan.node.endpoint])),
            }
        }
    }
    let in_words = |((what, remedy), nodes): &(&Obstacle, Vec<&Endpoint>)| {
        let nodes = Vec::from_iter(nodes.iter().map(ToString::to_string)).join(", ");
        match names_nodes {
            true => (format!("{nodes}: {what}"), remedy.clone()),
            false => (what.clone(), remedy.clone()),
        }
    };
    match all.is_empty() {
        true => Ok(()),
        false => Err(InstallError::unprepared(all.iter().map(in_words))),
    }
}

/// Returns a note for the operator if a primary has replicas that the configuration does not name.
async fn uncovered_replicas(
    primary: &mut Link,
    config: &RedisConfig,
) -> Result<Option<Finding>, CallError> {
    let info = primary.ask(&["INFO", "replication"]).await?;
    let replicas = history::replicas(info.text().unwrap_or_default()).len();
    let what = "the server has replicas that the configuration does not name, and Redis does not \
                replicate users";
    let remedy = "list all nodes in `host`, or set `sentinels`, and run `gateway install`";
    let is_uncovered = !config.uses_sentinel() && replicas > config.other_hosts.len();
    Ok(is_uncovered.then(|| Finding::note(what, Some(remedy.into()))))
}

/// The commands that install the fence on one Redis node, and the reasons not to run them.
struct Plan {
    node: Node,
    profile: Profile,
    replay: Replay,
    commands: Vec<Vec<String>>,
    obstacles: Vec<Obstacle>,
    /// Whether the installation depends on the node's ability to save its users.
    must_save: bool,
    /// The user that the operator can log in as, once all remedies are taken.
    administrator: String,
}

impl Plan {
    async fn new(
        mut node: Node,
        can_fail_over: bool,
        options: Options,
    ) -> Result<Plan, InstallError> {
        let (link, config) = (&mut node.link, &node.config);
        preflight::require(support::kind_of_server(link, config).await?)?;
        preflight::require(support::access_list(link).await?)?;
        let is_first = preflight::is_first(link, config).await?;
        let replay = Replay::read(link).await?;
        let (profile, known) = Profile::read(link, config).await?;
        let mut obstacles = Vec::from_iter(preflight::administrator_remains(link, config).await?);
        obstacles.extend(preflight::replication_continues(link, config, can_fail_over).await?);
        if is_first && !options.disables_default {
            obstacles.extend(preflight::default_remains(&replay, config));
        }
        let loss = replay.obstacle(config);
        obstacles.extend(loss.map(|it| (it.what, it.remedy.unwrap_or_default())));
        obstacles.extend(preflight::rights_only_shrink(link, config, &profile, &known).await?);

        let runner = link.ask(&["ACL", "WHOAMI"]).await?;
        let runner = runner.text().unwrap_or_default();
        let mut commands = commands_for(config, &profile);
        if !serves_everybody(&config.users) && !replay.is_closed() {
            // With `off` alone, the open connections of `default` would keep their rights.
            commands.push(owned("ACL SETUSER default off clearselectors -@all"));
        }
        put_last(&mut commands, runner);
        let administrator = match restricted(config).contains(&runner) {
            true => NEW_ADMINISTRATOR,
            false => runner,
        };
        let must_save = is_first && !options.leaves_users_unsaved;
        let lacks_file = must_save && persistence::has_file(link).await? == Some(false);
        let mut plan = Plan {
            administrator: administrator.to_owned(),
            node,
            profile,
            replay,
            commands,
            obstacles,
            must_save,
        };
        if lacks_file {
            plan.test_saving().await?;
        } else if must_save && !plan.obstacles.is_empty() {
            plan.obstacles.push(persistence::untested());
        }
        Ok(plan)
    }

    /// Saves the present users, and adds an obstacle if that fails.
    async fn test_saving(&mut self) -> Result<(), CallError> {
        let node = &mut self.node;
        if let Some(reason) = persistence::save(&mut node.link).await? {
            let (tls, user) = (node.config.tls, &self.administrator);
            let obstacle = persistence::obstacle(&reason, &node.endpoint, tls, user);
            self.obstacles.push(obstacle);
        }
        Ok(())
    }

    /// Runs the installation's commands, which change the server's users. Returns a connection of
    /// the gateway's own user, since the administrator may have lost its rights.
    async fn apply(&mut self) -> Result<Link, CallError> {
        let (admin, config) = (&mut self.node.link, &self.node.config);
        let names = restricted(config);
        let before = users(admin, &names).await?;
        let mut batch = Batch::default();
        saved_users::keep(admin, config, &mut batch).await?;
        for command in &self.commands {
            batch.add(command);
        }
        admin.send(&batch).await?.iter().try_for_each(refused)?;
        let mut link = Link::own(config).await?;
        let after = users(&mut link, &names).await?;
        let changed = names.iter().zip(before.iter().zip(&after));
        let changed = changed.filter(|(_, (before, after))| before != after);
        let changed: Vec<&str> = changed.map(|(name, _)| *name).collect();
        unblock(&mut link, &changed).await?;
        if !serves_everybody(&config.users) {
            self.replay.grant(&mut link, self.replay.rights()).await?;
        }
        Ok(link)
    }
}

async fn users(link: &mut Link, names: &[&str]) -> Result<Vec<Value>, CallError> {
    let mut batch = Batch::default();
    for name in names {
        batch.add(&["ACL", "GETUSER", name]);
    }
    let users = link.send(&batch).await?;
    users.iter().try_for_each(refused)?;
    Ok(users)
}

/// Ends the blocked commands of these users, which the server checked against their previous
/// rights.
async fn unblock(link: &mut Link, users: &[&str]) -> Result<(), CallError> {
    if users.is_empty() {
        return Ok(());
    }
    let clients = link.ask(&["CLIENT", "LIST"]).await?;
    let mut batch = Batch::default();
    for line in clients.text().unwrap_or_default().lines() {
        let waits = fact(line, "flags").is_some_and(|flags| flags.contains('b'));
        if let (true, Some(user), Some(id)) = (waits, fact(line, "user"), fact(line, "id"))
            && users.contains(&user)
        {
            batch.add(&["CLIENT", "UNBLOCK", id, "ERROR"]);
        }
    }
    link.send(&batch).await?.iter().try_for_each(refused)
}

/// Returns the findings that both `install` and `check` print.
pub(crate) async fn notes(
    link: &mut Link,
    config: &RedisConfig,
) -> Result<Vec<Finding>, CallError> {
    let mut notes = Vec::new();
    let name = &config.user;
    let user = link.ask(&["ACL", "GETUSER", name]).await?;
    if user.member("passwords").map_or(0, |all| all.items().len()) > 1 {
        let what = format!("the user {name:?} has other passwords than the configured one");
        let remedy = format!(
            "once no gateway uses them, run `ACL SETUSER {name} resetpass >PASSWORD` with the \
             current one"
        );
        notes.push(Finding::note(what, Some(remedy)));
    }
    notes.extend(Replay::read(link).await?.finding(config));
    Ok(notes)
}

/// Quotes a word for `redis-cli`.
fn quoted(word: &str) -> String {
    let plain = |c: char| c.is_ascii_alphanumeric() || "-+@|_.:%~&*/=,".contains(c);
    if !word.is_empty() && word.chars().all(plain) {
        return word.to_owned();
    }
    let mut text = String::from("\"");
    for c in word.chars() {
        match c {
            '"' | '\\' => text.extend(['\\', c]),
            '\n' => text += "\\n",
            '\r' => text += "\\r",
            c => text.push(c),
        }
    }
    text + "\""
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn words_are_quoted_as_redis_cli_wants_them() {
        assert_eq!(quoted("+client|id"), "+client|id");
        assert_eq!(quoted("(+@all ~a)"), "\"(+@all ~a)\"");
        assert_eq!(quoted(">a\"b\\c\n"), "\">a\\\"b\\\\c\\n\"");
        assert_eq!(quoted(""), "\"\"");
    }
}
