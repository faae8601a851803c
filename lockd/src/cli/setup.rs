//! `lockd setup`: installs a node and its machine's identities, and starts the node.
//!
//! Everything is checked before a file moves. The command contacts no other node, and keeps no
//! state of its own: a repeated command finds its remaining work from the files.

mod node;
mod tree;

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use lockd_client::Cells;
use lockd_runtime::files;
use lockd_runtime::listen::Address;
use lockd_runtime::logging::say;
use lockd_runtime::machine::{
    Account, CONFIG_DIR, GATEWAY_CLIENT_CONFIG, JOB_CLIENT_CONFIG, Machine, quoted,
};
use lockd_server::node::config::NodeConfig;
use lockd_server::node::tls;
use lockd_server::provision::cell_directory;
use lockd_server::provision::storage::{CLIENT_FILE, MACHINE_IDENTITIES, in_directories};
use rustls::pki_types::UnixTime;

use self::node::Node;
use self::tree::{Access, Tree, is_same_file, is_vacant};
use super::exit::Failure;
use super::output;

const NODE_FILE: &str = "node.toml";

/// The directories in the crontab's `PATH`. Cron's own default lacks the first.
const CRON_PATH: &str = "/usr/local/bin:/usr/bin:/bin";

/// Installs a node's directory on this machine, and starts the node
///
/// Run it as root. It moves the node to /etc/lockd and /var/lib/lockd, the gateway's identity to
/// /etc/lockd/gateway, and the jobs' identity to /etc/lockd-client. It is safe to repeat: it
/// replaces no file, and never creates a node's data.
///
/// For a rehearsal, set LOCKD_ROOT to a directory that takes the place of /.
#[derive(Debug, clap::Args)]
pub(super) struct Args {
    /// The node's directory that `lockd init`, `member prepare` or `restore` made, such as node-1
    dir: PathBuf,
    /// The account that runs the jobs; without it, the machine gets no identity for jobs
    #[arg(long, value_name = "ACCOUNT")]
    job_user: Option<String>,
    /// Where the node serves its metrics, which need no login; else 127.0.0.1:9188
    #[arg(long, value_name = "ADDRESS", value_parser = address)]
    metrics: Option<Address>,
    /// Print the changes, and make none
    #[arg(long)]
    dry_run: bool,
}

pub(super) fn run(args: &Args) -> Result<ExitCode, Failure> {
    let machine = Machine::from_env(args.dry_run).map_err(Failure::usage)?;
    let service = machine.service_account().map_err(Failure::usage)?;
    let job = args
        .job_user
        .as_deref()
        .map(|name| job_account(&machine, name, service));
    let job = job.transpose()?;
    let _turn = machine.take_turn().map_err(Failure::usage)?;
    let source = args.dir.canonicalize().unwrap_or_else(|_| args.dir.clone());
    let node = Node::plan(&machine, &source, args.metrics.as_ref())?;

    let private = Access {
        owner: service,
        owner_of_secrets: service,
        directory_mode: 0o700,
    };
    let [for_jobs, for_gateway] = MACHINE_IDENTITIES.map(|kind| source.join(kind));
    let plan = |from, to, access| Identity::plan(from, &machine.path(to), access, &node.config);
    let gateway = plan(for_gateway, GATEWAY_CLIENT_CONFIG, private)?;
    let client = match job {
        Some(job) => {
            let owner = Account::current();
            let access = Access {
                owner,
                owner_of_secrets: job,
                directory_mode: 0o755,
            };
            plan(for_jobs, JOB_CLIENT_CONFIG, access)?
        }
        None if for_jobs.exists() => {
            let unused = for_jobs.display();
            say(format_args!(
                "{unused} is not installed: give --job-user if jobs run here"
            ));
            None
        }
        None => None,
    };

    node.install(&machine, private)?;
    let mut trees = Vec::new();
    for identity in gateway.iter().chain(&client) {
        identity.install(&machine)?;
        trees.push((&identity.files, identity.is_new));
    }
    trees.push((&node.files, node.is_new));
    // The cell's own directory keeps its certificates, so that `lockd cert renew` finds them.
    if !cell_directory::is_of(&source.join(".."), node.config.cell()) {
        remove_sources(&machine, &trees)?;
    }

    warn_of_other_nodes(&machine, &node);
    let unit = format!("lockd@{}", node.config.node);
    let config = node.files.target.join(NODE_FILE);
    machine
        .start(&unit, service, &config)
        .map_err(Failure::other)?;
    if args.metrics.is_some() && args.metrics != node.config.metrics {
        say(format_args!(
            "warning: --metrics is not applied, because {} exists: set `metrics` there, and \
             restart the node",
            config.display()
        ));
    }
    let job_user = args.job_user.as_deref().filter(|_| client.is_some());
    output::print(&next_steps(&machine, &node.config, &config, job_user))?;
    Ok(ExitCode::SUCCESS)
}

/// The checked plan for the identity of the jobs or of the gateway.
struct Identity {
    files: Tree,
    access: Access,
    is_new: bool,
}

impl Identity {
    /// Plans to install `source` so that its configuration becomes `config`. Warns and returns
    /// `None` if neither place has an identity for the cell of `node`.
    fn plan(
        source: PathBuf,
        config: &Path,
        access: Access,
        node: &NodeConfig,
    ) -> Result<Option<Identity>, Failure> {
        let target = config.parent().unwrap_or(config).to_owned();
        let is_new = is_vacant(&target);
        if !is_new {
            check_identity(&target, node).map_err(|problem| {
                Failure::usage(format!(
                    "{} is never replaced, but cannot be used ({problem}): correct it, or move it \
                     away",
                    target.display()
                ))
            })?;
            check_readable(&target.join("key.pem"), access.owner_of_secrets)?;
        } else if let Err(problem) = check_identity(&source, node) {
            say(format_args!(
                "warning: {} is not installed ({problem}): if this machine needs it, put a \
                 client's directory there, and repeat this command",
                source.display()
            ));
            return Ok(None);
        }
        let files = Tree::list(source, target, &[]).map_err(Failure::usage)?;
        Ok(Some(Identity {
            files,
            access,
            is_new,
        }))
    }

    fn install(&self, machine: &Machine) -> Result<(), Failure> {
        if self.is_new {
            self.files
                .install(machine, self.access)
                .map_err(Failure::other)?;
        }
        // A `[[prefix]]` table may name a file that is not on this machine.
        if !machine.is_dry_run()
            && let Err(error) = Cells::load(self.files.target.join(CLIENT_FILE))
        {
            say(format_args!(
                "warning: an identity does not work yet: {error}"
            ));
        }
        Ok(())
    }
}

fn address(text: &str) -> Result<Address, String> {
    Address::parse(Path::new(""), text)
}

fn job_account(machine: &Machine, name: &str, service: Account) -> Result<Account, Failure> {
    let job = machine.account(name).map_err(Failure::usage)?;
    let problem = format!(
        "jobs of {name} can read the node's key and the gateway's password: give --job-user an \
         ordinary account"
    );
    if job.uid == 0 {
        say(format_args!("warning: {problem}"));
    } else if job.uid == service.uid && service != Account::current() {
        return Err(Failure::usage(problem));
    }
    Ok(job)
}

/// Checks that `home` has a client of the node's cell, from an authority that the node trusts.
fn check_identity(home: &Path, node: &NodeConfig) -> Result<(), String> {
    let path = home.join(CLIENT_FILE);
    if !path.exists() {
        return Err(format!("it has no {CLIENT_FILE}"));
    }
    let client = Cells::load_own(&path).map_err(|error| error.to_string())?;
    if client.cell != node.cell() {
        return Err("it belongs to another cell".to_owned());
    }
    let roots = files::read_bytes(&node.ca).map_err(|it| format!("{}: {it}", node.ca.display()))?;
    let (chain, roots) = (
        files::certificates(&client.certificate)?,
        files::certificates(&roots)?,
    );
    let verified = tls::verify_client(&chain, roots, UnixTime::now());
    verified.map_err(|error| format!("the node would refuse its certificate: {error}"))
}

/// Fails if an installed key is private to an account other than `reader`.
fn check_readable(key: &Path, reader: Account) -> Result<(), Failure> {
    let is_closed = |it: std::fs::Metadata| it.uid() != reader.uid && it.mode() & 0o044 == 0;
    match reader.uid != 0 && key.metadata().is_ok_and(is_closed) {
        true => Err(Failure::usage(format!(
            "{0} belongs to another account: share it through a group (docs/operate/grow.md), or \
             run `chown {1} {0}`",
            quoted(key),
            reader.uid
        ))),
        false => Ok(()),
    }
}

/// Removes the sources whose files are all installed. Each comes with whether it is new.
fn remove_sources(machine: &Machine, trees: &[(&Tree, bool)]) -> Result<(), Failure> {
    for (tree, is_new) in trees {
        if tree.is_installed() || (*is_new && machine.is_dry_run()) {
            tree.remove_source(machine).map_err(Failure::other)?;
        } else if !is_same_file(&tree.source, &tree.target) {
            say(format_args!(
                "warning: {} stays in use, although it differs from {}: take over any changes \
                 that you need, and delete the latter",
                tree.target.display(),
                tree.source.display()
            ));
        }
    }
    Ok(())
}

fn warn_of_other_nodes(machine: &Machine, node: &Node) {
    let all = in_directories(&machine.path(CONFIG_DIR), NODE_FILE).unwrap_or_default();
    for other in all.iter().filter(|it| !it.starts_with(&node.files.target)) {
        say(format_args!(
            "warning: this machine also has {}: disable that node's unit, unless both nodes have \
             their own ports, also for `metrics`",
            other.display()
        ));
    }
}

fn next_steps(machine: &Machine, node: &NodeConfig, file: &Path, job_user: Option<&str>) -> String {
    let mut text = String::new();
    if let Some(Address::Tcp(metrics)) = &node.metrics {
        let is_wildcard = metrics.ip().is_some_and(|it| it.ip().is_unspecified());
        let own = node
            .member
            .iter()
            .find(|it| is_wildcard && it.id == node.node);
        let target = own.map_or(metrics.clone(), |it| it.address.with_port(metrics.port()));
        text += &format!(
            "\nFor `scrape_configs` of Prometheus, with one target for each node:\n  \
             - job_name: lockd\n    static_configs: [{{ targets: [\"{target}\"] }}]\n"
        );
        if !is_wildcard && metrics.is_local() {
            let file = file.display();
            text += &format!("To scrape from another machine, change `metrics` in {file}.\n");
        }
    }
    if let Some(name) = job_user {
        let program = std::env::current_exe().unwrap_or_default();
        let is_missing = |dir: &&Path| std::env::split_paths(CRON_PATH).all(|it| it != *dir);
        let own = program.parent().filter(is_missing);
        text += &format!(
            "\nFor `crontab -u {name} -e`, below the DATABASE_URL that `gateway setup` prints:\n\
             PATH={}{CRON_PATH}\nLOCKD_CONFIG={}\n\
             0 3 * * * lockd once nightly --cron '0 3 * * *' --attempts 2 --at-most 2h \
             --login DATABASE_URL -- ./nightly\n",
            own.map_or(String::new(), |dir| format!("{}:", dir.display())),
            machine.path(JOB_CLIENT_CONFIG).display()
        );
    }
    text + "\nWhen all nodes are members and run, continue where the cell's directory is:\n  \
            lockd status --config cell/operator/client.toml --delete-originals\n"
}
