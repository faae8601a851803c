//! The relay's random conversations, against the real server: directly, which checks the model, and
//! through the gateway. `CONVERSATIONS` and `CONVERSATIONS_FIRST` select the seeds.

use gateway_fixtures::raw::Raw;
use gateway_fixtures::{Bed, ticket};

use self::model::Model;
use self::script::{Flight, Terms, generate, in_words, seeds, story};

mod handovers;
#[path = "../../src/relay/conversations/model.rs"]
mod model;
#[path = "../../src/relay/conversations/promise.rs"]
mod promise;
#[path = "../../src/relay/conversations/script.rs"]
mod script;
#[path = "../../src/relay/conversations/statements.rs"]
mod statements;

const SCHEMA: &str = "
    create unlogged table t (a int, b text) with (autovacuum_enabled = off);
    grant all on t to app;
    create procedure write_from_cursor() language plpgsql as $$
    declare
      numbers cursor for select 1 as number;
    begin
      for one in numbers loop insert into t values (one.number); end loop;
    end $$";

/// Makes the table refuse a row whose transaction has passes, but holds no advisory lock.
const PIN_CHECK: &str = "
    create function is_pinned() returns boolean language sql as $$
      select coalesce(nullif(current_setting('fence.ticket', true), ''),
                      current_setting('application_name')) not like '{_%}%'
          or exists (select from pg_locks where pid = pg_backend_pid() and locktype = 'advisory')
    $$;
    alter table t add check (is_pinned())";

fn is_comparable(model: &Model) -> bool {
    !model.gateway_differs && !model.versions_differ
}

/// Returns the first flight's answers that differ from the model's.
async fn first_difference(raw: &mut Raw, flights: &[Flight]) -> Option<Vec<String>> {
    let cleaned = raw.say(&["deallocate all; delete from t"]).await;
    assert!(cleaned[1].starts_with("done DELETE"), "{cleaned:?}");
    for Flight { bytes, answers, .. } in flights {
        raw.send(bytes).await;
        let mut received = Vec::new();
        while received.len() < answers.len() {
            let (kind, body) = raw.receive().await.unwrap_or_default();
            received.extend(in_words(kind, &body));
            if !answers.starts_with(&received) {
                return Some(received);
            }
        }
    }
    None
}

#[tokio::test]
async fn the_server_and_the_gateway_answer_as_the_model_does() {
    let bed = Bed::new().await;
    let schema = format!("{SCHEMA}; {PIN_CHECK}");
    bed.sql(&schema).await;
    let plain = bed.gateway().await;
    let pinning = bed.transaction_gateway(None).await;
    let [a, b, session] = ["a", "b", "session"].map(|lock| ticket(lock, 5));
    let login = [
        ("user", "app"),
        ("database", &bed.database),
        ("fence.ticket", &session),
        ("application_name", "{session}"),
    ];
    let mut direct = bed.raw(bed.server.address()).await;
    let mut relayed = [
        bed.raw(plain.address).await,
        Raw::connect(pinning.address, &login).await,
    ];
    for seed in seeds(200) {
        let (mut model, has_session_ticket) = (Model::default(), seed % 4 == 0);
        if has_session_ticket {
            model.session_passes = "{session}".into();
        }
        let terms = Terms {
            tickets: &[&a, &a, &b, &b, ""],
            is_pooled: false,
            is_acceptable: is_comparable,
        };
        let flights = generate(seed, model, terms);
        let relayed = &mut relayed[usize::from(has_session_ticket)];
        for (route, raw) in [("directly", &mut direct), ("through the gateway", relayed)] {
            if let Some(answers) = first_difference(raw, &flights).await {
                panic!("seed {seed}, {route}: {answers:?}\n{}", story(&flights));
            }
        }
    }
}
