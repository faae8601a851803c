//! Runs the README's first command. The tests of `loadtest demo` cover the rest of the story.

use std::process::Command;

#[test]
fn the_demo_program_shows_the_late_write_refused() {
    let output = Command::new(env!("CARGO_BIN_EXE_demo")).output().unwrap();
    let said = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    assert_eq!(output.status.code(), Some(0), "{said}");
    assert!(said.contains("late write was refused (FN001)"), "{said}");
    assert!(said.contains("B's write is intact"), "{said}");
}
