//! `cargo xtask dist`: builds the release artifacts in `target/dist/packages`: a Debian package for
//! nodes, one for gateways, an archive of both, `lockd-deploy`, a static `lockd`, `loadtest`, the
//! clients' packages, and their checksums; on request also an OCI image.

mod clients;

use std::fs;
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::{Failure, packages, site, step, workspace_root};

/// Options of `cargo xtask dist`.
#[derive(clap::Args, Default)]
pub(crate) struct DistArgs {
    /// Package the programs in this directory, instead of building them with the profile `dist`.
    /// The static program is `lockd-static` there, and only the image requires it.
    #[arg(long, value_name = "DIR")]
    programs: Option<PathBuf>,
    /// Build only the two Debian packages for servers, and the script that installs them.
    #[arg(long, conflicts_with_all = ["image", "test"])]
    servers: bool,
    /// Also build the OCI image with `buildah`, using BASE as the Debian base image if it is given.
    #[arg(long, value_name = "BASE")]
    image: Option<Option<String>>,
    /// Leave out the clients' packages, which need Python, Node.js and Maven.
    #[arg(long)]
    no_clients: bool,
    /// Package unoptimised builds, to try the packaging quickly.
    #[arg(long)]
    debug: bool,
    /// Then install the packages in temporary directories, and run the examples with them.
    #[arg(long, conflicts_with = "no_clients")]
    pub(crate) test: bool,
}

/// A Debian package. Each also gets manual pages and completions for its program.
struct Package {
    /// The name of the package, under which the program is installed too.
    name: &'static str,
    program: &'static str,
    summary: &'static str,
    units: &'static [&'static str],
    /// The scripts in `deploy/` that are installed as commands, without their ending.
    scripts: &'static [&'static str],
}

const PACKAGES: [Package; 2] = [
    Package {
        name: "lockd",
        program: "lockd",
        summary: "distributed locks with fencing tokens: nodes, command line and agent",
        units: &["lockd@.service", "lockd-agent.service"],
        scripts: &[DEPLOY],
    },
    Package {
        name: "lockd-gateway",
        program: "gateway",
        summary: "makes databases refuse the writes of clients that have lost their lock",
        units: &[
            "lockd-gateway.service",
            "lockd-gateway@.service",
            "lockd-gateway.socket",
        ],
        scripts: &[],
    },
];

/// Where each shell looks for completions.
const COMPLETIONS: [(&str, &str, &str); 3] = [
    ("bash", "usr/share/bash-completion/completions", ""),
    ("zsh", "usr/share/zsh/vendor-completions", "_"),
    ("fish", "usr/share/fish/vendor_completions.d", ""),
];

const LICENCES: [&str; 2] = ["LICENSE-APACHE", "LICENSE-MIT"];

/// The script that sets up a cell over ssh. It lies beside the packages, and is in the first too.
const DEPLOY: &str = "lockd-deploy";

/// The name of the statically linked `lockd`.
const STATIC: &str = "lockd-static";

/// The first glibc that resolves host names without loading a shared library.
const STATIC_GLIBC_MIN: [u32; 2] = [2, 34];

const VERSION: &str = env!("CARGO_PKG_VERSION");

pub(crate) fn run(arguments: &DistArgs) -> Result<(), Failure> {
    let root = workspace_root();
    let dist = root.join("target/dist/packages");
    if dist.join("cell").exists() {
        return Err(Failure(format!(
            "this command empties {}, which contains a cell's directory: move `cell` elsewhere",
            dist.display()
        )));
    }
    if !arguments.servers && !arguments.no_clients {
        clients::provide_tools()?;
    }
    // The packages depend on this machine's glibc version, because a program needs the C library
    // that it was linked with, or a newer one.
    let libc = said(Command::new("getconf").arg("GNU_LIBC_VERSION"))?.replace("glibc ", "");
    let programs = match &arguments.programs {
        Some(programs) => programs.clone(),
        None => build_programs(&root, arguments, &libc)?,
    };
    // Remove artifacts of earlier versions, so that they are not mistaken for this one's.
    let _ = fs::remove_dir_all(&dist);
    let architecture = said(Command::new("dpkg").arg("--print-architecture"))?;
    for package in &PACKAGES {
        let tree = dist.join(package.name);
        package.lay_out(&root, &programs, &tree, "usr/bin")?;
        package.describe(&tree, &architecture, &libc)?;
        let file = format!("{}_{VERSION}_{architecture}.deb", package.name);
        let mut build = Command::new("dpkg-deb");
        build.args(arguments.debug.then_some("-Znone"));
        build.args(["--root-owner-group", "--build", package.name, &file]);
        step::run(build.current_dir(&dist))?;
        remove(&tree)?;
    }
    copy_script(DEPLOY, &dist)?;
    if !arguments.servers {
        add_other_artifacts(arguments, &programs, &dist, &architecture)?;
    }
    let sums = "sha256sum -- lockd* > SHA256SUMS";
    step::run(Command::new("sh").args(["-c", sums]).current_dir(&dist))?;
    println!("xtask: the packages are in {}", dist.display());
    Ok(())
}

/// Puts the archive, `loadtest`, the static program, the image and the clients into `dist`.
fn add_other_artifacts(
    arguments: &DistArgs,
    programs: &Path,
    dist: &Path,
    architecture: &str,
) -> Result<(), Failure> {
    let root = workspace_root();
    let whole = format!("lockd-{VERSION}-linux-{architecture}");
    for package in &PACKAGES {
        package.lay_out(&root, programs, &dist.join(&whole), "usr/local/bin")?;
    }
    archive(dist, &whole, &dist.join(format!("{whole}.tar.gz")))?;
    remove(&dist.join(&whole))?;
    let loadtest = programs.join("loadtest");
    if loadtest.exists() {
        let file = format!("lockd-loadtest-{VERSION}-linux-{architecture}");
        copy(&loadtest, &dist.join(file))?;
    } else {
        println!("xtask: the packages lack {}", loadtest.display());
    }
    let static_program = programs.join(STATIC);
    if static_program.exists() {
        let file = format!("{STATIC}-{VERSION}-linux-{architecture}");
        copy(&static_program, &dist.join(file))?;
    } else {
        let [major, minor] = STATIC_GLIBC_MIN;
        let missing = format!(
            "{}, which is built without --programs and with glibc {major}.{minor} or later",
            static_program.display()
        );
        if arguments.image.is_some() {
            return Err(Failure(format!("the image needs {missing}")));
        }
        println!("xtask: the packages lack {missing}");
    }
    if let Some(base) = &arguments.image {
        build_image(&root, dist, base.as_deref(), &format!("{whole}.oci.tar"))?;
    }
    if !arguments.no_clients {
        clients::build_wheel(dist, !arguments.debug)?;
        let for_npm = dist.join(format!("lockd-node-{VERSION}-linux-{architecture}.tgz"));
        clients::build_npm_archive(&for_npm, !arguments.debug)?;
        clients::build_jars(&dist.join(format!("lockd-java-{VERSION}.tar.gz")))?;
    }
    Ok(())
}

/// Builds `lockd` and `gateway`. Without `--servers`, also builds `loadtest` and, if this glibc
/// allows it, the static program. Returns their directory.
fn build_programs(root: &Path, arguments: &DistArgs, libc: &str) -> Result<PathBuf, Failure> {
    let DistArgs { debug, servers, .. } = *arguments;
    let (profile, output) = match debug {
        true => ("--profile=dev", "target/debug"),
        false => ("--profile=dist", "target/dist"),
    };
    let output = root.join(output);
    let version = libc.split('.').flat_map(str::parse::<u32>);
    if !servers && version.ge(STATIC_GLIBC_MIN) {
        build_static(root, profile)?;
        // The next build replaces this `lockd`.
        copy(&output.join("lockd"), &output.join(STATIC))?;
    }
    // The packages have `lockd-gateway` as a link, which saves a second link-time optimisation.
    let programs = ["--bin=lockd", "--bin=gateway", "--features=otlp"];
    step::run_cargo(
        root,
        &[["build", "--locked", profile], programs].concat(),
        &[],
    )?;
    if servers {
        return Ok(output);
    }
    // In the same command, `loadtest` would give the other programs the features of tests.
    let mut loadtest = vec!["build", "--locked", "--package=loadtest"];
    // Build with `--release`, as for the manual's figures, so that users can compare their results.
    loadtest.extend((!debug).then_some("--release"));
    step::run_cargo(root, &loadtest, &[])?;
    if !debug {
        copy(
            &root.join("target/release/loadtest"),
            &output.join("loadtest"),
        )?;
    }
    Ok(output)
}

/// Builds `lockd` as a static program.
fn build_static(root: &Path, profile: &str) -> Result<(), Failure> {
    // By default, the crate `getrandom` finds its function with `dlsym`. That fails in a static
    // program, which would then panic in a root without `/dev/urandom`.
    let mut for_all = std::env::var_os("RUSTFLAGS").unwrap_or_default();
    for_all.push(r#" --cfg=getrandom_backend="linux_getrandom""#);
    let build = [
        ["rustc", "--locked", profile],
        ["--package=lockd", "--bin=lockd", "--features=otlp"],
        // Only the final link needs these flags, and procedural macros cannot have the first.
        ["--", "-Ctarget-feature=+crt-static", "-Cstrip=debuginfo"],
    ];
    step::run_cargo(root, &build.concat(), &[("RUSTFLAGS", for_all)])
}

/// Packs the directory `name` of `parent` into the compressed archive `file`.
fn archive(parent: &Path, name: &str, file: &Path) -> Result<(), Failure> {
    let mut tar = Command::new("tar");
    tar.args(["--owner=0", "--group=0", "--sort=name", "-czf"]);
    step::run(tar.arg(file).arg(name).current_dir(parent))
}

/// Copies the licences, and the README of the directory `source`, into the directory `to`.
fn copy_documents(source: &Path, to: &Path) -> Result<(), Failure> {
    for licence in LICENCES {
        copy(&workspace_root().join(licence), &to.join(licence))?;
    }
    copy(&source.join("README.md"), &to.join("README.md"))
}

/// Copies `deploy/NAME.sh` into the directory `to`, as the command `NAME`.
fn copy_script(name: &str, to: &Path) -> Result<(), Failure> {
    let (source, command) = (format!("deploy/{name}.sh"), to.join(name));
    copy(&workspace_root().join(source), &command)?;
    let mode = fs::Permissions::from_mode(0o755);
    fs::set_permissions(&command, mode).map_err(|error| failed(&command, &error))
}

/// Builds `deploy/Containerfile` from the packages in `dist`, and puts its archive beside them.
fn build_image(root: &Path, dist: &Path, base: Option<&str>, archive: &str) -> Result<(), Failure> {
    packages::provide(&["buildah"])?;
    let name = format!("lockd:{VERSION}");
    let mut build = Command::new("buildah");
    build.args(["build", "--tag", &name, "--file"]);
    build.arg(root.join("deploy/Containerfile"));
    build.args(base.map(|base| format!("--build-arg=BASE={base}")));
    step::run(build.arg(dist))?;
    let push = ["push", &name, &format!("oci-archive:{archive}:{name}")];
    step::run(Command::new("buildah").args(push).current_dir(dist))
}

impl Package {
    /// Installs the package's files below `tree`.
    fn lay_out(
        &self,
        root: &Path,
        programs: &Path,
        tree: &Path,
        binaries: &str,
    ) -> Result<(), Failure> {
        let program = tree.join(binaries).join(self.program);
        copy(&programs.join(self.program), &program)?;
        for script in self.scripts {
            copy_script(script, &tree.join(binaries))?;
        }
        for unit in self.units {
            let text = read(&root.join("deploy").join(unit))?;
            let text = text.replace("/usr/local/bin", &format!("/{binaries}"));
            write(&tree.join("usr/lib/systemd/system").join(unit), &text)?;
        }
        let user = read(&root.join("deploy/sysusers.conf"))?;
        write(
            &tree.join(format!("usr/lib/sysusers.d/{}.conf", self.name)),
            &user,
        )?;
        let manual = tree.join("usr/share/man/man1");
        make(&manual)?;
        said(Command::new(&program).arg("man").arg(&manual))?;
        for (shell, directory, before) in COMPLETIONS {
            let completions = said(Command::new(&program).args(["completions", shell]))?;
            let after = if shell == "fish" { ".fish" } else { "" };
            let file = format!("{before}{}{after}", self.program);
            write(&tree.join(directory).join(file), &completions)?;
        }
        if self.name != self.program {
            for (directory, ending) in [(tree.join(binaries), ""), (manual, ".1")] {
                let link = directory.join(format!("{}{ending}", self.name));
                let linked = symlink(format!("{}{ending}", self.program), &link);
                linked.map_err(|error| failed(&link, &error))?;
            }
        }
        let documents = tree.join("usr/share/doc").join(self.name);
        for file in site::linked_files(root)? {
            copy(&root.join(&file), &documents.join(&file))?;
        }
        copy_documents(root, &documents)
    }

    /// Writes the control file and the maintainer scripts for `dpkg`.
    fn describe(&self, tree: &Path, architecture: &str, libc: &str) -> Result<(), Failure> {
        let Package { name, summary, .. } = self;
        let control = format!(
            "Package: {name}\nVersion: {VERSION}\nArchitecture: {architecture}\n\
             Maintainer: lockd\nSection: net\nPriority: optional\n\
             Depends: libc6 (>= {libc}), libgcc-s1, systemd | systemd-standalone-sysusers\n\
             Description: {summary}\n"
        );
        write(&tree.join("DEBIAN/control"), &control)?;
        for script in ["postinst", "prerm", "postrm"] {
            let text = read(&workspace_root().join(format!("deploy/{script}.sh")))?;
            let installed = tree.join("DEBIAN").join(script);
            write(&installed, &text.replace("@PACKAGE@", name))?;
            let mode = fs::Permissions::from_mode(0o755);
            fs::set_permissions(&installed, mode).map_err(|error| failed(&installed, &error))?;
        }
        Ok(())
    }
}

/// Runs a program, and returns its standard output.
fn said(command: &mut Command) -> Result<String, Failure> {
    let output = command.output();
    let output = output.map_err(|error| Failure(format!("{command:?} did not start: {error}")))?;
    if !output.status.success() {
        let reason = String::from_utf8_lossy(&output.stderr);
        return Err(Failure(format!("{command:?} failed: {reason}")));
    }
    Ok(String::from_utf8_lossy(&output.stdout)
        .trim_end()
        .to_owned())
}

fn copy(from: &Path, to: &Path) -> Result<(), Failure> {
    make(to.parent().unwrap_or(to))?;
    let copied = fs::copy(from, to);
    copied.map(drop).map_err(|error| failed(from, &error))
}

fn write(path: &Path, text: &str) -> Result<(), Failure> {
    make(path.parent().unwrap_or(path))?;
    fs::write(path, text).map_err(|error| failed(path, &error))
}

fn read(path: &Path) -> Result<String, Failure> {
    fs::read_to_string(path).map_err(|error| failed(path, &error))
}

fn make(directory: &Path) -> Result<(), Failure> {
    fs::create_dir_all(directory).map_err(|error| failed(directory, &error))
}

fn remove(directory: &Path) -> Result<(), Failure> {
    fs::remove_dir_all(directory).map_err(|error| failed(directory, &error))
}

fn failed(path: &Path, error: &std::io::Error) -> Failure {
    Failure(format!("{}: {error}", path.display()))
}
