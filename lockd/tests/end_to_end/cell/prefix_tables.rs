//! New clients and restored cells keep the `[[prefix]]` tables, but not the operator's identity.

use std::fs;
use std::path::Path;

use lockd_client::{Cells, ClientConfig};

use crate::nodes::Nodes;

const TEMPLATE: &str = "cell/client-template.toml";
const OPERATOR: &str = "cell/operator/client.toml";

fn add_table(nodes: &Nodes, file: &str, target: &Path) {
    let file = nodes.dir.path().join(file);
    let table = format!("\n[[prefix]]\nnames = \"billing/\"\nclient_config = {target:?}\n");
    fs::write(&file, fs::read_to_string(&file).unwrap() + &table).unwrap();
}

/// Runs a command that must succeed, and returns its stderr.
fn messages(nodes: &Nodes, line: &str) -> String {
    let said = nodes.run_line(line);
    assert_eq!(said.code, 0, "{line}: {}", said.err);
    said.err
}

/// Asserts that the identity in `home` uses `target` in the second cell.
#[track_caller]
fn assert_uses(nodes: &Nodes, home: &str, target: &Path) {
    let cells = Cells::load(nodes.dir.path().join(home).join("client.toml")).unwrap();
    let used = cells.configs().get(1).map(|config| &config.certificate);
    assert!(
        used == Some(&ClientConfig::load(target).unwrap().certificate),
        "{home}"
    );
}

#[test]
fn tables_of_the_template_reach_new_clients_and_restored_cells() {
    let billing = Nodes::of(1);
    let (client, operator) = (&billing.layout.clients[0], &billing.layout.operator);
    for (at_backup, at_restore) in [(" --cell cell", ""), ("", " --cell cell")] {
        let nodes = Nodes::of(1);
        add_table(&nodes, TEMPLATE, client);
        let said = messages(&nodes, "client add cell first");
        assert!(said.contains(TEMPLATE) && said.contains(OPERATOR), "{said}");
        assert_uses(&nodes, "cell/first", client);

        add_table(&nodes, OPERATOR, operator);
        let backup = format!("backup --config cell/node-1/node.toml --to backup{at_backup}");
        messages(&nodes, &backup);
        let restore = format!("restore backup new --without-locks{at_restore}");
        for line in [restore.as_str(), "client add new second"] {
            let said = messages(&nodes, line);
            assert!(
                said.contains("billing/") && !said.contains("warning"),
                "{said}"
            );
        }
        assert_uses(&nodes, "new/operator", operator);
        assert_uses(&nodes, "new/second", client);
    }
}

#[test]
fn new_client_is_unusable_rather_than_an_operator_of_another_cell() {
    let billing = Nodes::of(1);
    for file in [TEMPLATE, OPERATOR] {
        let nodes = Nodes::of(1);
        add_table(&nodes, file, &billing.layout.operator);
        let said = messages(&nodes, "client add cell new");
        assert!(Cells::load(nodes.root().join("new/client.toml")).is_err());
        assert!(said.contains("until cell/new/other-cell-1/"), "{said}");
    }
}

#[test]
fn table_that_only_other_clients_have_causes_a_warning() {
    let nodes = Nodes::of(1);
    assert_eq!(messages(&nodes, "client add cell first"), "");
    add_table(&nodes, "cell/first/client.toml", Path::new("b/client.toml"));
    let said = messages(&nodes, "client add cell second");
    assert!(said.contains("lacks the `[[prefix]]` table"), "{said}");
}

#[test]
fn table_with_a_wrong_header_in_the_template_is_refused() {
    let nodes = Nodes::of(1);
    let template = nodes.dir.path().join(TEMPLATE);
    let clean = fs::read_to_string(&template).unwrap();
    messages(&nodes, "backup --config cell/node-1/node.toml --to backup");
    for header in ["[[prefixes]]", "[[Prefix]]", "[billing]", "# [[prefix]]"] {
        let table = format!("{header}\nnames = \"billing/\"\nclient_config = \"b/client.toml\"");
        fs::write(&template, format!("{clean}{table}\n")).unwrap();
        for (line, code) in [
            ("client add cell new", 2),
            ("restore backup new --without-locks --cell cell", 125),
        ] {
            let said = nodes.run_line(line);
            assert_eq!(said.code, code, "{header}, {line}: {}", said.err);
            assert!(said.err.contains(TEMPLATE), "{}", said.err);
            assert!(said.err.contains("`[[prefix]]`"), "{}", said.err);
        }
    }
    assert!(!nodes.root().join("new").exists());
}
