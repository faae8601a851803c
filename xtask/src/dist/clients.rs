//! Builds the packages of the Python, Node.js and Java clients, which install without a compiler.

use std::fs;
use std::path::Path;
use std::process::Command;

use super::{VERSION, archive, copy, copy_documents, make, read, said};
use crate::workshop::Workshop;
use crate::{Failure, java, node, packages, python, workspace_root};

/// The Maven modules that have a jar for users.
const JAVA_MODULES: [&str; 3] = ["core", "shedlock", "spring-integration"];

pub(super) fn provide_tools() -> Result<(), Failure> {
    packages::provide(&[packages::PYTHON, packages::NODE, packages::JAVA].concat())?;
    node::check_version()
}

/// Builds the wheel into `dist`. Maturin gives it the oldest manylinux tag that its symbols allow.
pub(super) fn build_wheel(dist: &Path, is_optimised: bool) -> Result<(), Failure> {
    let workshop = workshop("python")?;
    let run = |tool: &str, arguments: &[&str]| {
        let tool = workshop.directory.join("bin").join(tool);
        workshop.run(tool, arguments, &workshop.package)
    };
    workshop.provide(python::REQUIREMENTS, || {
        python::make_environment(&workshop.directory)?;
        let pinned = read(&workshop.package.join(python::REQUIREMENTS))?;
        let mut install = vec!["install", "--quiet"];
        install.extend(pinned.lines().filter(|line| line.starts_with("maturin")));
        run("pip", &install)
    })?;
    let dist = dist.to_string_lossy();
    let mut build = vec!["build", "--locked", "--out", &dist];
    build.extend(is_optimised.then_some("--release"));
    run("maturin", &build)
}

/// Builds the npm archive `file`, with the addon for this machine's platform.
pub(super) fn build_npm_archive(file: &Path, is_optimised: bool) -> Result<(), Failure> {
    let mut workshop = workshop("node")?;
    node::build(&mut workshop, is_optimised)?;
    let built = &workshop.directory;
    copy_documents(&workshop.package, built)?;
    let npm = |arguments: &[&str]| workshop.run("npm", arguments, built);
    npm(&[
        "pkg",
        "delete",
        "scripts",
        "devDependencies",
        "allowScripts",
        "os",
    ])?;
    // With `os` and `cpu`, npm refuses the archive on a platform that could not load the addon.
    let cpu = said(Command::new("node").args(["--print", "process.arch"]))?;
    let cpu = format!("cpu[]={cpu}");
    npm(&["pkg", "set", "os[]=linux", &cpu, "files[]=LICENSE-*"])?;
    npm(&["pack", "--loglevel=warn"])?;
    copy(&built.join(format!("lockd-{VERSION}.tgz")), file)
}

/// Builds the archive `file`, which has the jars and their poms in a Maven repository's layout.
pub(super) fn build_jars(file: &Path) -> Result<(), Failure> {
    let mut workshop = workshop("java")?;
    // Build a fresh copy of the sources, so that no class of an earlier build gets into a jar.
    let (sources, fresh) = (workshop.package.clone(), workshop.directory.join("sources"));
    let _ = fs::remove_dir_all(&fresh);
    copy(&sources.join("pom.xml"), &fresh.join("pom.xml"))?;
    for name in JAVA_MODULES {
        let module = fresh.join(name);
        make(&module)?;
        let arguments = ["--recursive", "pom.xml", "src", &module.to_string_lossy()];
        workshop.run("cp", &arguments, &sources.join(name))?;
        copy_documents(&sources, &module.join("src/main/resources/META-INF"))?;
    }
    let repository = workshop.directory.join(java::REPOSITORY);
    workshop.package = fresh;
    java::maven(workshop, &["--quiet", "install"])?;
    copy_documents(&sources, &repository.join("lockd"))?;
    archive(&repository, "lockd", file)
}

/// Returns a workshop with a directory of its own, so that packaging does not disturb the tests.
fn workshop(language: &str) -> Result<Workshop, Failure> {
    Ok(Workshop {
        directory: workspace_root().join("target/dist/clients").join(language),
        ..Workshop::new(language, &[])?
    })
}
