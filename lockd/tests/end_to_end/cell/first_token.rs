//! `lockd init` starts each cell at a random token, on which all its nodes agree.

use std::collections::BTreeSet;

use lockd::backup::Backup;
use lockd::server::config::NodeConfig;

use crate::nodes::Nodes;

#[test]
fn new_cells_start_at_different_tokens_below_a_million() {
    let start_of_new_cell = |_| {
        let nodes = Nodes::made_by(env!("CARGO_BIN_EXE_lockd").as_ref(), &[]);
        let tokens = [1, 2, 3].map(|node| {
            let config = NodeConfig::load(&nodes.home(node).join("node.toml")).unwrap();
            let backup = Backup::take(&config, None, &nodes.home(node).join("backup"));
            backup.unwrap().state.last_token().0 + 1
        });
        assert_eq!(tokens, [tokens[0]; 3]);
        assert!(tokens[0] < 1_000_000, "{tokens:?}");
        tokens[0]
    };
    let starts: BTreeSet<u64> = (0..3).map(start_of_new_cell).collect();
    assert!(starts.len() > 1, "{starts:?}");
}
