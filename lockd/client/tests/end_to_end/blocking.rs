//! Tests of the blocking client, for programs that are not async.

use std::path::PathBuf;
use std::time::Duration;

use lockd::dev::DevCell;
use lockd_client::{
    AcquireError, Background, CannotBlock, Client, ConnectError, ErrorKind, GuardState, LostReason,
    Mode, ReleaseError, ReleaseOutcome, Wait, blocking,
};

fn connect(cell: &DevCell) -> blocking::Client {
    connect_with(cell.client_config())
}

fn connect_with(config: PathBuf) -> blocking::Client {
    Client::builder()
        .config_file(config)
        .expect("the cell's own configuration")
        .connect_blocking()
        .expect("the cell runs")
}

#[test]
fn a_blocked_thread_loses_its_lock_at_the_limit() {
    let cell = DevCell::start(None).expect("a cell");
    let client = connect(&cell);
    let limited = client.lock("job").at_most(Duration::from_millis(50));
    let hung = limited.acquire().expect("free");
    let patient = client.lock("job").wait(Wait::For(Duration::from_secs(60)));
    let next = patient.acquire().expect("released at the limit");
    assert_eq!(hung.check(), Err(LostReason::HeldTooLong));
    let late = ReleaseError::HeldTooLong;
    assert_eq!(hung.release(), Err(late));
    assert_eq!(next.release(), Ok(ReleaseOutcome::Released));
}

#[test]
fn every_kind_of_lock_works_without_a_runtime() {
    let cell = DevCell::start(None).expect("a cell");
    let (a, b) = (connect(&cell), connect(&cell));
    let first = a.lock("orders/42").acquire().expect("free");
    assert_eq!(first.state(), GuardState::Held);
    let wait = Wait::For(Duration::from_millis(50));
    let late = b.lock("orders/42").wait(wait).acquire().unwrap_err();
    assert_eq!(late, AcquireError::TimedOut);
    let waiting = std::thread::spawn({
        let b = b.clone();
        move || b.lock("orders/42").acquire()
    });
    let begun = std::time::Instant::now();
    while a
        .who("orders/42")
        .expect("answered")
        .expect("held")
        .waiters
        .is_empty()
    {
        assert!(begun.elapsed().as_secs() < 60, "the waiter was not queued");
        std::thread::sleep(Duration::from_millis(2));
    }
    assert_eq!(first.release(), Ok(ReleaseOutcome::Released));
    let second = waiting.join().expect("no panic").expect("granted");
    assert_eq!(a.locks("orders/").expect("answered").len(), 1);
    drop(second);

    let writer = a.rw_lock("report").write().acquire().expect("free");
    let reader = writer.downgrade().expect("held");
    assert_eq!(reader.locks()[0].mode, Mode::Shared);
    let beside = b.rw_lock("report").read().wait(Wait::Try).acquire();
    drop(beside.expect("shared"));
    let permit = a.semaphore("workers", 2).acquire().acquire().expect("free");
    assert_eq!(permit.slot(), 0);
    let both = a.all_of(["x", "y"]).with(|lock| lock.owner("me").barging());
    assert_eq!(both.acquire().expect("free").locks().len(), 2);
    assert_eq!(
        a.any_of(["u", "v"])
            .acquire()
            .expect("free")
            .name()
            .as_str(),
        "u"
    );
    drop(a.segments("import", 4).any().acquire().expect("free"));
    drop(a.segments("import", 4).of(b"key").acquire().expect("free"));
    a.close().expect("outside of runtimes");
}

#[test]
fn blocking_guard_reports_a_loss() {
    let cell = DevCell::start(None).expect("a cell");
    let (a, b) = (connect(&cell), connect_with(cell.operator_config()));
    let guard = a.lock("job").acquire().expect("free");
    assert_eq!(guard.wait_lost_timeout(Duration::from_millis(20)), Ok(None));
    assert_eq!(guard.check(), Ok(()));
    b.break_lock("job", "maintenance", false).expect("held");
    let reason = "maintenance".to_owned();
    let reason = LostReason::Broken { reason };
    assert_eq!(guard.wait_lost(), Ok(reason.clone()));
    let known = guard.wait_lost_timeout(Duration::ZERO);
    assert_eq!(known, Ok(Some(reason.clone())));
    assert_eq!(guard.check(), Err(reason));
}

#[test]
fn blocking_calls_are_refused_inside_a_runtime() {
    let cell = DevCell::start(None).expect("a cell");
    let client = connect(&cell);
    let guard = client.lock("job").acquire().expect("free");
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    runtime.block_on(async {
        let builder = Client::builder()
            .config_file(cell.client_config())
            .expect("readable");
        let refused = builder.connect_blocking().unwrap_err();
        let inside = CannotBlock::InsideRuntime;
        assert!(
            matches!(refused, ConnectError::CannotBlock(why) if why == inside),
            "{refused}"
        );
        assert_eq!(refused.kind(), ErrorKind::Definite);
        assert!(refused.to_string().contains("async client"), "{refused}");
        let refused = client.lock("other").acquire().unwrap_err();
        assert_eq!(refused, AcquireError::CannotBlock(inside));
        assert_eq!(guard.wait_lost(), Err(inside));
        assert_eq!(client.wait(async {}), Err(inside));
        let refused = guard.release().unwrap_err();
        assert_eq!(refused, ReleaseError::CannotBlock(inside));
        assert_eq!(refused.kind(), ErrorKind::Unknown);
        // The blocking release takes effect although it could not wait inside a runtime, so the
        // async client can acquire the lock again.
        let again = client.client().lock("job").acquire().await;
        drop(again.expect("given back"));
    });
}

#[test]
fn connect_blocking_refuses_the_callers_runtime() {
    let cell = DevCell::start(None).expect("a cell");
    let builder = Client::builder()
        .config_file(cell.client_config())
        .expect("readable");
    let refused = builder
        .background(Background::CallersRuntime)
        .connect_blocking();
    let text = refused.unwrap_err().to_string();
    assert!(text.contains("`background and connect_blocking`"), "{text}");
}
