//! The fence costs no data: a server keeps the same writes through a restart, a crash and a
//! failover as it does without the fence, and starts from the users that were saved.

use std::collections::BTreeMap;
use std::sync::Arc;

use gateway_core::telemetry::findings::Finding;
use gateway_fixtures::redis::{
    Client, IN_DATA, REPLICATING, ROOT, RedisBed, assert_code, command, run,
};
use gateway_fixtures::{GatewayConfig, until};
use gateway_redis::check::check;
use gateway_redis::install::{self, install};
use gateway_redis::uninstall::uninstall;
use lockd_testbed::redis::{CONFIGURATION, start_with_files};

const DURABLE: &[&str] = &["--appendonly", "yes", "--appendfsync", "no"];

const LIBRARY: &str = "#!lua name=jobs\nredis.register_function('both', function(keys) \
    redis.call('rpush', keys[1], 'f') redis.call('rpush', keys[2], 'f') end)";

const SCRIPT: &str = "redis.call('rpush', KEYS[1], 's') redis.call('rpush', KEYS[2], 's')";

#[derive(Clone, Copy, Debug, PartialEq)]
enum Fence {
    None,
    AccessList,
    Data,
}

/// The file in which a server saves its users.
#[derive(Clone, Copy, Debug)]
enum Users {
    AclFile,
    RedisConf,
}

/// Starts a server with an administrator and an application, without the fence.
async fn server(users: Users, settings: &[&str]) -> RedisBed {
    let file = match users {
        Users::AclFile => (["--aclfile", "users.acl"].as_slice(), "users.acl"),
        Users::RedisConf => ([].as_slice(), CONFIGURATION),
    };
    let server = start_with_files(&[settings, file.0].concat(), &[(file.1, "")]);
    let bed = RedisBed::around(server.unwrap());
    bed.make_root().await;
    let mut root = bed.root().await;
    ok(&mut root, "ACL SETUSER app on >app ~* &* +@all").await;
    bed
}

async fn ok(client: &mut Client, line: &str) {
    let words: Vec<&str> = line.split(' ').collect();
    assert_eq!(client.ask(&words).await, "+OK", "{line}");
}

async fn save_users(bed: &RedisBed) {
    let mut root = bed.root().await;
    if root.ask(&["ACL", "SAVE"]).await != "+OK" {
        ok(&mut root, "CONFIG REWRITE").await;
    }
}

/// Saves the users, and restarts the server in an orderly way.
async fn restart(bed: &mut RedisBed) {
    await_file(bed).await;
    save_users(bed).await;
    bed.own_server().stop();
    bed.own_server().run().unwrap();
}

/// Waits until the server is not creating its append-only file.
async fn await_file(bed: &RedisBed) {
    let mut root = bed.root().await;
    until(async || {
        let info = root.ask(&["INFO", "persistence"]).await;
        info.contains("aof_rewrite_in_progress:0") && info.contains("aof_rewrite_scheduled:0")
    })
    .await;
}

/// Writes keys with this prefix in each way that the append-only file stores differently.
async fn work(client: &mut Client, prefix: &str, value: &str) {
    let keys = ["1", "a", "b", "c"].map(|it| format!("{prefix}:{it}"));
    let [one, a, b, c] = keys.each_ref().map(String::as_str);
    let commands: [&[&str]; 19] = [
        &["RPUSH", a, value],
        &["RPUSH", b, value],
        &["MULTI"],
        &["SET", one, value],
        &["RPUSH", a, "m"],
        &["LMOVE", a, b, "LEFT", "RIGHT"],
        &["EXEC"],
        &["EVAL", SCRIPT, "2", a, b],
        &["FCALL", "both", "2", a, b],
        &["SELECT", "1"],
        &["MULTI"],
        &["SET", c, value, "EX", "100000"],
        &["DEL", a],
        &["RPUSH", a, value],
        &["EXEC"],
        &["APPEND", c, "x"],
        &["APPEND", c, "y"],
        &["SELECT", "0"],
        &["BLMOVE", b, a, "LEFT", "RIGHT", "1"],
    ];
    client.send(&commands.map(command).concat()).await;
    for words in commands {
        let said = client.reply().await;
        assert!(!said.contains('-'), "{words:?}: {said}");
    }
}

/// Works on free and on guarded keys, through a gateway if the server has a fence.
async fn work_under(fence: Fence, bed: &RedisBed, token: u64) {
    let gateway = match fence {
        Fence::None => None,
        _ => Some(bed.gateway().await),
    };
    let address = gateway.as_ref().map_or(bed.direct(), |it| it.address);
    let mut app = bed.app(address).await;
    work(&mut app, "free", &token.to_string()).await;
    if gateway.is_some() {
        assert_code(&app.ask(&["SET", "orders:1", "x"]).await, "FN002");
        assert_eq!(app.show(&[("orders/1", token)]).await, "+OK");
    }
    work(&mut app, "orders", &token.to_string()).await;
}

async fn work_before_the_fence(bed: &RedisBed) {
    let mut root = bed.root().await;
    assert_eq!(root.ask(&["FUNCTION", "LOAD", LIBRARY]).await, "$jobs");
    work(&mut root, "earlier", "0").await;
}

/// Returns the application's keys in both databases, with their values.
async fn data(bed: &RedisBed) -> BTreeMap<String, String> {
    let (mut root, mut data) = (bed.root().await, BTreeMap::new());
    for database in ["0", "1"] {
        root.ask(&["SELECT", database]).await;
        let keys = root.ask(&["KEYS", "*"]).await;
        let keys = keys.split(['[', ']', ' ', '$']);
        for key in keys.filter(|key| !key.is_empty() && !key.contains("lockd:fence")) {
            let value = match root.ask(&["TYPE", key]).await.as_str() {
                "+list" => root.ask(&["LRANGE", key, "0", "-1"]).await,
                _ => root.ask(&["GET", key]).await,
            };
            data.insert(format!("{database} {key}"), value);
        }
    }
    data
}

/// Takes a primary and its replica through a failover, a restart and a crash, with work in between.
/// Returns the data after each.
async fn life(fence: Fence, users: Users) -> Vec<BTreeMap<String, String>> {
    let settings = [DURABLE, REPLICATING].concat();
    let (mut one, mut two) = (
        server(users, &settings).await,
        server(users, &settings).await,
    );
    two.follow(&one).await;
    one.await_replication("state=online").await;
    await_file(&two).await;
    work_before_the_fence(&one).await;
    for bed in [&mut one, &mut two] {
        let own = "ACL SETUSER lockd-gateway on >gateway ~* +@all";
        if fence == Fence::Data {
            bed.rules = IN_DATA.into();
            ok(&mut bed.root().await, own).await;
        }
    }
    if fence != Fence::None {
        let hosts = format!("host = '{},{}'", one.direct(), two.direct());
        one.install(&one.settings_for_servers(&hosts)).await;
    }
    save_users(&one).await;
    work_under(fence, &one, 1).await;
    let acknowledged = data(&one).await;
    until(async || data(&two).await == acknowledged).await;

    one.own_server().crash();
    ok(&mut two.root().await, "REPLICAOF NO ONE").await;
    one.own_server().run().unwrap();
    let mut seen = vec![acknowledged, data(&one).await, data(&two).await];
    work_under(fence, &two, 2).await;
    restart(&mut two).await;
    seen.push(data(&two).await);
    work_under(fence, &two, 3).await;
    two.crash_and_run();
    seen.push(data(&two).await);
    if fence != Fence::None {
        uninstall(&two.redis(), ROOT).await.unwrap();
    }
    restart(&mut two).await;
    seen.push(data(&two).await);
    seen
}

#[tokio::test(flavor = "multi_thread")]
async fn the_data_is_the_same_with_and_without_the_fence() {
    let without = Box::pin(life(Fence::None, Users::AclFile)).await;
    assert_eq!(without[0].len(), 15);
    assert!(without[0] == without[1] && without[2] != without[3] && without[3] != without[4]);
    for (fence, users) in [
        (Fence::AccessList, Users::AclFile),
        (Fence::AccessList, Users::RedisConf),
        (Fence::Data, Users::AclFile),
    ] {
        let with = Box::pin(life(fence, users)).await;
        for (step, (with, without)) in with.iter().zip(&without).enumerate() {
            assert_eq!(with, without, "{fence:?}, {users:?}, step {step}");
        }
    }
}

/// Finds out by experiment whether this version of the server checks rights during the replay.
async fn replay_checks_rights() -> bool {
    let mut bed = server(Users::AclFile, DURABLE).await;
    work_before_the_fence(&bed).await;
    ok(&mut bed.root().await, AS_RELEASED).await;
    !keeps_data(&mut bed).await
}

/// The command with which releases up to 0.4.0 disabled `default`.
const AS_RELEASED: &str = "ACL SETUSER default off clearselectors -@all";

async fn keeps_data(bed: &mut RedisBed) -> bool {
    let before = data(bed).await;
    restart(bed).await;
    data(bed).await == before
}

/// Returns the problem of `check` that warns of a loss. It must not stop a gateway.
async fn warning(bed: &RedisBed, settings: &GatewayConfig) -> Option<Finding> {
    let found = check(&bed.redis_of(settings)).await.unwrap();
    assert!(!found.iter().any(|it| it.opens), "{found:?}");
    let mut problems = found.into_iter();
    problems.find(|it| {
        it.what
            .starts_with("the server replays its append-only file")
    })
}

#[tokio::test(flavor = "multi_thread")]
async fn install_repairs_a_released_fence_and_a_restart_recovers_its_writes() {
    let is_at_risk = replay_checks_rights().await;
    let mut bed = server(Users::AclFile, DURABLE).await;
    let settings = bed.settings();
    work_before_the_fence(&bed).await;
    bed.make_users_as_root().await;
    ok(&mut bed.root().await, AS_RELEASED).await;
    assert_eq!(warning(&bed, &settings).await.is_some(), is_at_risk);
    work_under(Fence::AccessList, &bed, 1).await;
    let acknowledged = data(&bed).await;
    assert_eq!(keeps_data(&mut bed).await, !is_at_risk);

    // The gateway's own user is enough for the repair, although it had no `CLIENT KILL`.
    let mut root = bed.root().await;
    ok(&mut root, "ACL SETUSER lockd-gateway -client|kill").await;
    let mut idle = Client::connect(bed.direct()).await;
    assert!(idle.ask(&["PING"]).await.starts_with("-NOAUTH"));
    let notes = install(&bed.redis(), None).await.unwrap();
    let urges = |note: &Finding| note.remedy.as_deref() == Some("save the users now");
    assert!(!notes.iter().any(urges), "{notes:?}");
    assert_eq!(warning(&bed, &settings).await, None);
    await_file(&bed).await;
    bed.own_server().stop();
    bed.own_server().run().unwrap();
    assert_eq!(data(&bed).await, acknowledged);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_file_that_is_switched_on_later_needs_no_second_install() {
    let mut bed = server(Users::RedisConf, &[]).await;
    let settings = bed.settings();
    bed.make_users_as_root().await;
    let gateway = bed.gateway().await;
    let mut holder = bed.holder(gateway.address, &[("orders/1", 1)]).await;
    ok(&mut bed.root().await, "CONFIG SET appendonly yes").await;
    await_file(&bed).await;
    work_before_the_fence(&bed).await;
    assert_eq!(warning(&bed, &settings).await, None);
    work(&mut holder, "orders", "1").await;
    assert!(keeps_data(&mut bed).await);
}

/// The rights of `default` that release 0.10.0 left on a server without an append-only file.
const WITHOUT_FILE: &str = "ACL SETUSER default -set -flushall -acl";

#[tokio::test(flavor = "multi_thread")]
async fn missing_rights_for_the_replay_are_reported_while_the_gateway_serves() {
    let is_at_risk = replay_checks_rights().await;
    let mut bed = server(Users::RedisConf, DURABLE).await;
    let settings = bed.settings();
    work_before_the_fence(&bed).await;
    bed.make_users_as_root().await;
    ok(&mut bed.root().await, WITHOUT_FILE).await;
    let gateway = Arc::new(bed.make_gateway(&settings, |_| {}));
    let running = run(Arc::clone(&gateway)).await;
    let mut holder = bed.holder(running.address, &[("orders/1", 1)]).await;
    assert_eq!(warning(&bed, &settings).await.is_some(), is_at_risk);
    gateway_redis::look_again(&gateway).await.unwrap();
    work(&mut holder, "orders", "1").await;
    bed.app(running.address).await;
    bed.make_users_as_root().await;
    assert_eq!(warning(&bed, &settings).await, None);
    work(&mut holder, "orders", "2").await;
    assert!(keeps_data(&mut bed).await);
}

#[tokio::test(flavor = "multi_thread")]
async fn default_is_no_application_where_that_would_lose_data() {
    let is_at_risk = replay_checks_rights().await;
    let bed = server(Users::AclFile, &[]).await;
    let settings = bed.settings_for_app("name = 'default'\npassword = 'app'");
    bed.install(&settings).await;
    let mut root = bed.root().await;
    ok(&mut root, "CONFIG SET appendonly yes").await;
    await_file(&bed).await;
    let remedy = warning(&bed, &settings).await.and_then(|it| it.remedy);
    assert_eq!(
        remedy.is_some_and(|it| it.contains("fence = \"data\"")),
        is_at_risk
    );
    uninstall(&bed.redis_of(&settings), ROOT).await.unwrap();
    let before = root.ask(&["ACL", "LIST"]).await;
    let refusal = install(&bed.redis_of(&settings), ROOT).await.err();
    let names_data_fence = refusal.is_some_and(|it| it.to_string().contains("fence = \"data\""));
    assert_eq!(names_data_fence, is_at_risk);
    assert_eq!(root.ask(&["ACL", "LIST"]).await == before, is_at_risk);
}

#[tokio::test(flavor = "multi_thread")]
async fn no_client_can_use_the_rights_of_default() {
    for is_printed in [false, true] {
        let mut bed = server(Users::AclFile, DURABLE).await;
        work_before_the_fence(&bed).await;
        let mut silent = Client::connect(bed.direct()).await;
        let mut root = bed.root().await;
        until(async || root.ask(&["CLIENT", "LIST"]).await.contains("cmd=NULL")).await;
        ok(&mut root, AS_RELEASED).await;
        if is_printed {
            let printed = install::text(&bed.redis());
            root.send(printed.as_bytes()).await;
            for line in printed.lines() {
                assert!(!root.reply().await.starts_with('-'), "{line}");
            }
        } else {
            bed.make_users_as_root().await;
        }
        let write = ["SET", "orders:2", "x"];
        let said = silent.ask(&write).await;
        assert!(said == "closed" || said.starts_with("-NOPERM"), "{said}");
        let gateway = bed.gateway().await;
        for address in [bed.direct(), gateway.address] {
            let mut anybody = Client::log_in_or_not(address, "default", "any").await;
            assert!(anybody.ask(&write).await.starts_with("-NOAUTH"));
            let mut app = bed.app(address).await;
            assert_eq!(app.ask(&["RESET"]).await, "+RESET");
            assert!(app.ask(&write).await.starts_with("-NOAUTH"));
            assert_eq!(bed.problems().await, Vec::<String>::new());
        }
        // A repeated installation leaves a client alone that has not logged in yet.
        let mut slow = Client::connect(gateway.address).await;
        assert!(slow.ask(&["PING"]).await.starts_with("-NOAUTH"));
        bed.make_users_as_root().await;
        ok(&mut slow, "AUTH app app").await;
        assert!(keeps_data(&mut bed).await);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn uninstall_keeps_the_data_if_default_had_no_rights_before() {
    let mut bed = server(Users::AclFile, DURABLE).await;
    ok(&mut bed.root().await, AS_RELEASED).await;
    work_before_the_fence(&bed).await;
    bed.make_users_as_root().await;
    work_under(Fence::AccessList, &bed, 1).await;
    uninstall(&bed.redis(), ROOT).await.unwrap();
    assert!(keeps_data(&mut bed).await);
    let mut anybody = Client::connect(bed.direct()).await;
    assert!(anybody.ask(&["GET", "free:1"]).await.starts_with("-NOAUTH"));
}

/// On this server the operator has taken the rights of `default`, and the gateway cannot see that.
#[tokio::test(flavor = "multi_thread")]
async fn the_data_fence_turns_no_pipeline_into_a_transaction_that_is_lost() {
    let mut bed = RedisBed::in_data(DURABLE).await;
    let gateway = bed.gateway().await;
    let mut holder = bed.holder(gateway.address, &[("orders/1", 1)]).await;
    holder
        .send(&command(&["INCR", "orders:n"]).repeat(20))
        .await;
    for count in 1..=20 {
        assert_eq!(holder.reply().await, format!(":{count}"));
    }
    bed.own_server().stop();
    bed.own_server().run().unwrap();
    assert_eq!(bed.root().await.ask(&["GET", "orders:n"]).await, "$20");
}

#[tokio::test(flavor = "multi_thread")]
async fn no_lock_name_makes_the_saved_users_unreadable() {
    // The last bytes of `à` and `Å` are white space in Latin-1.
    let signs = (' '..='~').filter(|c| !c.is_ascii_alphanumeric());
    let signs = signs.chain("àÅ\u{a0}\u{2028}\u{feff}\u{10ffff}".chars());
    let mut ids: Vec<String> = signs
        .flat_map(|c| [format!("{c}"), format!("{c}a{c}{c}"), format!("({c})")])
        .collect();
    ids.push(")".repeat(lockd_protocol::limits::LOCK_NAME_BYTES_MAX - "items/".len()));
    for users in [Users::AclFile, Users::RedisConf] {
        let mut bed = server(users, &[]).await;
        let settings = bed.settings_for_app("name = 'app'\npassword = 'app'\nchannels = ['(c)']");
        let settings = settings.with_server("free = ['free:*', '(free)']");
        bed.install(&settings).await;
        let gateway = bed.gateway_of(&settings, |_| {}).await;
        let mut holders = Vec::new();
        for id in &ids {
            let lock = format!("items/{id}");
            let mut holder = bed.holder(gateway.address, &[(&lock, 1)]).await;
            let said = holder.ask(&["SET", &format!("item:{id}"), "v"]).await;
            let is_id = !id.contains(|c: char| c.is_whitespace() || "\"'\\:".contains(c));
            assert_eq!(said == "+OK", is_id, "{id}: {said}");
            ok(&mut holder, "SET (free) v").await;
            holders.push(holder);
        }
        holders.push(bed.holder(gateway.address, &[("items/)", 2)]).await);
        // Save twice, because `CONFIG REWRITE` also parses the file that it has written.
        save_users(&bed).await;
        save_users(&bed).await;
        bed.own_server().crash();
        drop(gateway);
        bed.own_server().run().unwrap();
        let loaded = bed.root().await.ask(&["ACL", "USERS"]).await;
        assert_eq!(loaded.matches("fence:app:").count(), holders.len());
    }
}
