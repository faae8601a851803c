//! Rounds of probes against servers and a name service in memory.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::Mutex;

use lockd_runtime::resolver::LOOKUP_LIFETIME;

use super::*;
use crate::config::Upstream;
use crate::net::topology::{Call, Epoch, Hosts, Probe, Prober, Role};

/// How an address treats new connections. Existing ones work, unless it is `Down`.
#[derive(Clone, Copy, PartialEq)]
enum Door {
    Open,
    Full,
    Closed,
    Down,
    Unroutable,
}

#[derive(Clone, Default)]
struct World(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    hosts: Option<Hosts>,
    /// The answer of the name service, as the last bytes of addresses in 10.0.0.0/24.
    name: Vec<u8>,
    servers: HashMap<u8, (&'static str, Door)>,
    dials: usize,
    /// The evidence that all servers give, if they log their changes.
    replicas: Option<Replicas>,
    is_read_only: bool,
    /// The number of attempts to record a replica. Only the second one succeeds.
    recordings: usize,
}

struct Connection(World, u8);

impl World {
    /// Builds a survey of the host `db`, whose name resolves to the address 1 of the server `a`.
    fn survey() -> (World, Survey) {
        let world = World::default();
        world.list(vec![Endpoint::new("db", 1)].into());
        world.0.lock().unwrap().name = vec![1];
        world.set(1, "a", Door::Open);
        let (names, mut survey) = (world.clone(), Survey::new(Arc::new(world.clone())));
        survey.resolver = Resolver::new(move |_| {
            let at = |last: &u8| SocketAddr::from(([10, 0, 0, *last], 0));
            Ok(names.0.lock().unwrap().name.iter().map(at).collect())
        });
        (world, survey)
    }

    fn list(&self, hosts: Hosts) {
        self.0.lock().unwrap().hosts = Some(hosts);
    }

    fn set(&self, address: u8, server: &'static str, door: Door) {
        let mut state = self.0.lock().unwrap();
        state.servers.insert(address, (server, door));
    }

    fn show(&self, replicas: Replicas) {
        self.0.lock().unwrap().replicas = Some(replicas);
    }

    /// Changes the name, and waits until the survey's resolver knows that.
    async fn point(&self, survey: &Survey, name: &[u8]) {
        self.0.lock().unwrap().name = name.to_vec();
        loop {
            let found = survey.resolver.resolve("db", 1).await.unwrap();
            if found.iter().map(|it| last_byte(it.ip())).eq(name.to_vec()) {
                return;
            }
            sleep(LOOKUP_LIFETIME).await;
        }
    }

    fn server(&self, address: u8) -> (&'static str, Door) {
        self.0.lock().unwrap().servers[&address]
    }
}

fn last_byte(address: IpAddr) -> u8 {
    match address {
        IpAddr::V4(address) => address.octets()[3],
        IpAddr::V6(address) => address.octets()[15],
    }
}

impl Topology for World {
    fn hosts(&self) -> Call<'_, Hosts> {
        Box::pin(async { Ok(self.0.lock().unwrap().hosts.clone().unwrap()) })
    }

    fn at(&self, _: &Endpoint) -> Upstream {
        unreachable!("a survey builds no configuration")
    }

    fn connect<'a>(&'a self, endpoint: &'a Endpoint) -> Call<'a, Box<dyn Prober>> {
        Box::pin(async {
            self.0.lock().unwrap().dials += 1;
            let address = endpoint.address.or(endpoint.host.parse().ok());
            let address = last_byte(address.unwrap());
            match self.server(address).1 {
                Door::Open => Ok(Box::new(Connection(self.clone(), address)) as Box<dyn Prober>),
                Door::Full => Err(CallError::coded("too many clients", "53300")),
                door => Err(CallError::Unreachable {
                    address: endpoint.to_string(),
                    reason: String::new(),
                    is_closed: door != Door::Unroutable,
                }),
            }
        })
    }

    fn record_replica<'a>(&'a self, _: &'a Endpoint) -> Call<'a, ()> {
        Box::pin(async {
            let mut state = self.0.lock().unwrap();
            state.recordings += 1;
            if state.recordings != 2 {
                return Err(CallError::Timeout);
            }
            state.replicas = Some(Replicas::Recorded);
            Ok(())
        })
    }
}

impl Prober for Connection {
    fn probe(&mut self) -> Call<'_, Probe> {
        Box::pin(async {
            let state = self.0.0.lock().unwrap();
            match state.servers[&self.1] {
                (_, Door::Down) => Err(CallError::Broken(String::new())),
                (server, _) => Ok(Probe {
                    incarnation: server.to_owned(),
                    role: match state.is_read_only {
                        true => Role::ReadOnly,
                        false => Role::Primary,
                    },
                    is_in_recovery: false,
                    replicas: state.replicas.unwrap_or(Replicas::Unlogged),
                }),
            }
        })
    }
}

/// Runs a round, and returns the chosen server and the last byte of its address.
async fn chosen(survey: &mut Survey, is_suspected: bool) -> String {
    match survey.round(is_suspected).await {
        Choice::Primary(Found {
            endpoint,
            incarnation,
        }) => {
            let address = endpoint.address.or(endpoint.host.parse().ok());
            format!("{incarnation}{}", last_byte(address.unwrap()))
        }
        Choice::Several(_) => "several".into(),
        Choice::Standbys(_) | Choice::Refused(..) | Choice::Unreachable(_) => "none".into(),
    }
}

fn sentinel(primary: &str, number: u64) -> Hosts {
    Hosts {
        epoch: Some(Epoch {
            number,
            is_of_majority: false,
        }),
        ..vec![Endpoint::new(primary, 1)].into()
    }
}

#[tokio::test]
async fn an_address_is_kept_while_the_name_leads_to_the_same_server() {
    let (world, mut survey) = World::survey();
    assert_eq!(chosen(&mut survey, false).await, "a1");
    for (address, server, door, expected) in [
        (2, "a", Door::Open, "a1"),
        (3, "a", Door::Full, "a1"),
        (1, "a", Door::Open, "a1"),
        (4, "b", Door::Open, "b4"),
    ] {
        world.set(address, server, door);
        world.point(&survey, &[address]).await;
        assert_eq!(chosen(&mut survey, false).await, expected);
        assert!(!survey.has_several_servers(), "{address}");
    }
}

#[tokio::test]
async fn an_address_that_the_name_has_left_is_not_kept_for_ever() {
    let (world, mut survey) = World::survey();
    survey.first().await;
    world.set(2, "b", Door::Full);
    world.point(&survey, &[2]).await;
    assert_eq!(chosen(&mut survey, false).await, "a1");
    survey.forget_moved_address(Instant::now() + 2 * ADDRESS_RETENTION);
    assert_eq!(chosen(&mut survey, false).await, "none");
}

#[tokio::test]
async fn a_working_connection_outlives_a_refused_one() {
    for door in [Door::Full, Door::Closed] {
        let (world, mut survey) = World::survey();
        survey.first().await;
        world.set(1, "a", door);
        for is_suspected in [true, false, true] {
            assert_eq!(chosen(&mut survey, is_suspected).await, "a1");
        }
        world.set(1, "a", Door::Down);
        assert_eq!(chosen(&mut survey, false).await, "none");
    }
}

#[tokio::test]
async fn an_address_that_takes_no_connections_yields_to_one_that_does() {
    for (server, door, expected) in [
        ("a", Door::Closed, "a2"),
        ("b", Door::Closed, "b2"),
        ("b", Door::Full, "several"),
    ] {
        let (world, mut survey) = World::survey();
        survey.first().await;
        world.set(1, "a", door);
        world.set(2, server, Door::Open);
        world.point(&survey, &[1, 2]).await;
        for is_suspected in [true, false] {
            assert_eq!(chosen(&mut survey, is_suspected).await, expected);
        }
    }
}

#[tokio::test]
async fn a_superseded_primary_is_not_chosen_again_even_after_a_reload() {
    let (world, mut survey) = World::survey();
    world.set(2, "b", Door::Open);
    world.list(sentinel("10.0.0.2", 1));
    assert_eq!(chosen(&mut survey, false).await, "b2");
    world.list(sentinel("10.0.0.1", 0));
    assert_eq!(chosen(&mut survey, false).await, "b2");
    let mut reloaded = Survey::new(Arc::new(world.clone())).after(&survey.listed());
    assert_eq!(chosen(&mut reloaded, false).await, "b2");
    world.list(sentinel("10.0.0.1", 2));
    assert_eq!(chosen(&mut reloaded, false).await, "a1");
}

#[test]
fn several_addresses_of_one_server_count_as_one() {
    let (_, mut survey) = World::survey();
    survey.hosts = 1;
    for (address, are_several) in [("10.0.0.1", false), ("::1", false), ("10.0.0.2", true)] {
        survey.candidates.push(Candidate::new(Endpoint {
            address: address.parse().ok(),
            ..Endpoint::new("db", 1)
        }));
        assert_eq!(survey.has_several_servers(), are_several, "{address}");
    }
    for (servers, are_several) in [(["a", "a", "a"], false), (["a", "b", "a"], true)] {
        for (candidate, server) in survey.candidates.iter_mut().zip(servers) {
            candidate.server = Some(server.to_owned());
        }
        assert_eq!(survey.has_several_servers(), are_several, "{servers:?}");
    }
}

#[tokio::test]
async fn a_server_that_may_have_had_a_replica_needs_terms_unless_the_configuration_decides() {
    for (replicas, failover, is_required) in [
        (Replicas::Unlogged, None, false),
        (Replicas::Absent, None, false),
        (Replicas::Unknown, None, true),
        (Replicas::Unrecorded, None, true),
        (Replicas::Recorded, None, true),
        (Replicas::Recorded, Some(false), false),
        (Replicas::Unlogged, Some(true), true),
        (Replicas::Absent, Some(true), true),
    ] {
        let ((world, survey), probe) = (World::survey(), PrimaryProbe::default());
        let mut survey = survey.with_failover(failover);
        world.show(replicas);
        for door in [Door::Open, Door::Down] {
            world.set(1, "a", door);
            survey.first().await;
            survey.inform(&probe);
            assert_eq!(
                probe.is_required(),
                is_required,
                "{replicas:?} {failover:?}"
            );
        }
    }
}

#[tokio::test]
async fn several_hosts_need_terms_without_a_replica() {
    let ((world, survey), probe) = (World::survey(), PrimaryProbe::default());
    world.list(vec![Endpoint::new("10.0.0.1", 1), Endpoint::new("10.0.0.2", 1)].into());
    world.set(2, "b", Door::Down);
    world.show(Replicas::Absent);
    let mut survey = survey.with_failover(None);
    survey.first().await;
    survey.inform(&probe);
    assert!(probe.is_required());
}

#[tokio::test]
async fn a_replica_is_remembered_across_reloads_but_a_doubt_is_not() {
    let probe = PrimaryProbe::default();
    for (replicas, is_required) in [
        (Replicas::Unknown, true),
        (Replicas::Absent, false),
        (Replicas::Unrecorded, true),
        (Replicas::Absent, true),
    ] {
        let (world, survey) = World::survey();
        world.show(replicas);
        let mut survey = survey.with_failover(None);
        survey.first().await;
        survey.inform(&probe);
        assert_eq!(probe.is_required(), is_required, "{replicas:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_replica_that_has_left_is_recorded_once_the_server_takes_writes() {
    let (world, mut survey) = World::survey();
    world.list(vec![Endpoint::new("10.0.0.1", 1)].into());
    let (sender, _choices) = watch::channel(survey.first().await);
    let mut following = std::pin::pin!(survey.follow(sender, Arc::default()));
    for (replicas, is_read_only, recordings) in [
        (Replicas::Absent, false, 0),
        (Replicas::Unrecorded, true, 0),
        (Replicas::Absent, false, 2),
    ] {
        world.show(replicas);
        world.0.lock().unwrap().is_read_only = is_read_only;
        let followed = timeout(4 * SURVEY_TIMEOUT, &mut following).await;
        followed.unwrap_err();
        assert_eq!(world.0.lock().unwrap().recordings, recordings);
    }
}

#[tokio::test(start_paused = true)]
async fn the_wait_for_a_term_ends_when_none_is_required() {
    let probe = PrimaryProbe::default();
    probe.require(Failover::UnknownReplicas);
    let mut waiting = std::pin::pin!(probe.wait_for_term());
    timeout(SURVEY_PAUSE, &mut waiting).await.unwrap_err();
    probe.require(Failover::NoReplica);
    timeout(SURVEY_PAUSE, &mut waiting).await.unwrap();
}

#[tokio::test]
async fn a_survey_without_an_answer_leaves_terms_required() {
    let ((world, survey), probe) = (World::survey(), PrimaryProbe::default());
    let mut survey = survey.with_failover(None);
    probe.require(Failover::Replica);
    for (door, is_required) in [(Door::Full, true), (Door::Open, false)] {
        world.set(1, "a", door);
        survey.first().await;
        survey.inform(&probe);
        assert_eq!(probe.is_required(), is_required);
    }
}

#[tokio::test]
async fn only_a_closed_port_shows_that_another_server_is_down() {
    let (world, mut survey) = World::survey();
    world.list(vec![Endpoint::new("10.0.0.1", 1), Endpoint::new("10.0.0.2", 1)].into());
    for (door, is_down) in [(Door::Down, true), (Door::Unroutable, false)] {
        world.set(2, "b", door);
        assert_eq!(chosen(&mut survey, false).await, "a1");
        assert_eq!(survey.others_were_down_at().is_some(), is_down);
    }
}

#[tokio::test]
async fn rounds_are_frequent_while_a_failover_is_in_progress() {
    for (is_failing_over, pause) in [(false, SURVEY_PAUSE), (true, SURVEY_PAUSE_MIN)] {
        let (world, mut survey) = World::survey();
        world.list(Hosts {
            is_failing_over,
            ..sentinel("10.0.0.1", 0)
        });
        assert!(matches!(survey.first().await, Choice::Primary(_)));
        assert_eq!(survey.pause(), pause);
    }
}

#[tokio::test(start_paused = true)]
async fn probes_of_a_stalled_primary_use_only_open_connections() {
    let (world, primary) = (World::survey().0, Primary::default());
    let (_sender, choices) = watch::channel(Choice::Primary(Found {
        endpoint: Endpoint::new("10.0.0.1", 1),
        incarnation: "a".into(),
    }));
    let (topology, probe): (Arc<dyn Topology>, _) =
        (Arc::new(world.clone()), &primary.primary_probe);
    probe.require(Failover::Enabled);
    let mut probing = std::pin::pin!(probe.keep(&topology, choices, &primary));
    let mut dials_within = async |time, is_stalled, door| {
        world.set(1, "a", door);
        primary.note_stall(is_stalled);
        timeout(time, &mut probing).await.unwrap_err();
        std::mem::take(&mut world.0.lock().unwrap().dials)
    };
    assert_eq!(dials_within(SURVEY_PAUSE, false, Door::Open).await, 1);
    assert_eq!(dials_within(SURVEY_TIMEOUT, true, Door::Down).await, 0);
    assert!(
        probe
            .why_no_term()
            .contains(&CallError::Broken(String::new()).to_string())
    );
    assert_eq!(dials_within(SURVEY_PAUSE, false, Door::Open).await, 1);
}

#[tokio::test(start_paused = true)]
async fn probes_of_the_primary_use_the_surveys_connection_and_outlast_its_loss() {
    let (world, survey) = World::survey();
    world.list(vec![Endpoint::new("10.0.0.1", 1)].into());
    let (mut survey, primary) = (
        survey.with_failover(Some(true)),
        Arc::new(Primary::default()),
    );
    let (sender, _choices) = watch::channel(survey.first().await);
    let mut following = std::pin::pin!(survey.follow(sender, Arc::clone(&primary)));
    let mut is_answered_after = async |door| {
        world.set(1, "a", door);
        timeout(SURVEY_TIMEOUT, &mut following).await.unwrap_err();
        primary
            .primary_probe
            .why_no_term()
            .contains("its last answer took")
    };
    assert!(is_answered_after(Door::Full).await);
    assert_eq!(world.0.lock().unwrap().dials, 1);
    assert!(!is_answered_after(Door::Down).await);
    assert!(is_answered_after(Door::Open).await);
}
