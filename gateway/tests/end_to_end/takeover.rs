//! Another machine finishes a billing job whose machine is frozen, killed or cut off.

mod billing;

use std::time::{Duration, Instant};

use gateway_fixtures::until;

use self::billing::{Billing, Fault, INVOICES, TTL};

/// The time beyond the TTL within which the manual promises the next attempt.
const TAKEOVER_MAX: Duration = Duration::from_secs(15);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_second_machine_finishes_a_frozen_run_whose_late_write_is_refused() {
    let billing = Billing::start().await;
    let mut machines = billing.start_machines(3, 2).await;
    let mut first = billing.take_runner(&mut machines, 1).await;
    first.bill(8);
    billing.until_billed(8).await;
    first.suffer(Fault::Frozen);
    let frozen = Instant::now();

    let mut second = billing.take_runner(&mut machines, 2).await;
    let took = frozen.elapsed();
    assert!(took < TTL + TAKEOVER_MAX, "{took:?}");
    second.bill(INVOICES);
    assert_eq!(second.exit_code(), 0);
    assert_eq!(machines[0].exit_code(), 0);

    // `lockd once` stays frozen, or it would end the job before the database has to refuse it.
    first.resume_job();
    first.bill(INVOICES);
    let retry = format!("{}.retry", first.name);
    until(async || !billing.read(&retry).is_empty()).await;
    let errors = billing.read(&format!("{}.errors", first.name));
    let billed = [vec![first.name.clone(); 8], vec![second.name.clone(); 12]];
    assert_eq!(billing.invoices().await, billed.concat(), "{errors}");
    assert!(errors.contains("FN001"), "{errors}");
    first.recover();
    assert_ne!(first.exit_code(), 0);
    assert_eq!(billing.results(), ["lost", "succeeded"]);
}

/// Each fault strikes while a write is on its way. The machine recovers during the next attempt,
/// and its job is then free to write all of its invoices.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn chaos_on_the_running_machine_doubles_and_loses_no_invoice() {
    let billing = Billing::start().await;
    let mut machines = billing.start_machines(5, 4).await;
    let mut runner = billing.take_runner(&mut machines, 1).await;
    let mut victims = Vec::new();
    for (attempt, fault) in (2..).zip([Fault::CutOff, Fault::Frozen, Fault::Killed]) {
        billing.await_invoice(&mut runner).await;
        runner.bill(2);
        runner.suffer(fault);
        runner.bill(INVOICES);
        let mut successor = billing.take_runner(&mut machines, attempt).await;
        billing.await_invoice(&mut successor).await;
        runner.recover();
        victims.push(std::mem::replace(&mut runner, successor));
    }
    runner.bill(INVOICES);
    assert_eq!(runner.exit_code(), 0);
    assert_eq!(machines[0].exit_code(), 0);
    for victim in &mut victims {
        assert_ne!(victim.exit_code(), 0, "{}", victim.name);
    }

    let mut writers = billing.invoices().await;
    writers.dedup();
    let runners = victims.iter().chain([&runner]);
    assert_eq!(writers, Vec::from_iter(runners.map(|it| it.name.as_str())));
    assert_eq!(billing.read("starts").lines().count(), 4);
    assert_eq!(billing.results(), ["lost", "lost", "lost", "succeeded"]);
}
