//! Choosing the successor of a leader that stops.

use super::*;

#[test]
fn leader_is_indispensable_until_others_catch_up() {
    let (mut cell, leader) = Cell::led();
    let is_indispensable = |cell: &Cell| cell.cores[&leader].is_indispensable();
    assert!(!is_indispensable(&cell));
    let others: Vec<_> = cell.cores.keys().copied().collect();
    let others: Vec<_> = others.into_iter().filter(|id| *id != leader).collect();

    cell.paused = others[..1].to_vec();
    cell.open(leader, 1);
    assert!(is_indispensable(&cell), "a node lacks what is decided");
    cell.paused.clear();
    cell.run(100);
    assert!(!is_indispensable(&cell));

    cell.paused = others[..1].to_vec();
    cell.run(150);
    assert!(is_indispensable(&cell), "a node is silent");
    cell.paused = others;
    cell.run(150);
    assert!(
        !is_indispensable(&cell),
        "nothing is decided with it either"
    );
}
