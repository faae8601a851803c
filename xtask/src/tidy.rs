//! `cargo xtask tidy`: the rules of the code base that neither compiler, clippy nor rustfmt check.
//!
//! The check reads sources as text and builds nothing, so it works on a tree that does not compile.
//! It also runs as a test.

mod backends;
mod dependencies;
mod lines;
pub(crate) mod links;

use std::fmt;
use std::path::{Path, PathBuf};

use crate::Failure;

struct Source {
    /// The file's path, relative to the workspace root.
    path: String,
    text: String,
}

/// A violation of one of the rules that `cargo xtask tidy` checks.
#[derive(Debug, PartialEq, Eq)]
struct Finding {
    /// The path of the offending file, relative to the workspace root.
    path: String,
    /// The number of the offending line, counted from 1.
    line: usize,
    /// A message that describes the violation and its remedy.
    what: String,
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}: {}", self.path, self.line, self.what)
    }
}

/// Checks the workspace at `root` and prints the findings.
pub(crate) fn run(root: &Path) -> Result<(), Failure> {
    let (files, findings) = check(root)?;
    report(files, &findings)
}

/// Checks the manual's navigation, and the links of the site that mdBook has built in `html`.
pub(crate) fn check_site(root: &Path, html: &Path) -> Result<(), Failure> {
    let mut findings = Vec::new();
    links::check_index(root, &files_of(&root.join("docs"), ".md")?, &mut findings)?;
    let pages = files_of(html, ".html")?;
    for page in &pages {
        links::check(root, page, &mut findings)?;
    }
    report(pages.len(), &findings)
}

fn report(files: usize, findings: &[Finding]) -> Result<(), Failure> {
    for finding in findings {
        println!("{finding}");
    }
    match findings.len() {
        0 => {
            println!("xtask: {files} files are tidy");
            Ok(())
        }
        count => Err(Failure(format!(
            "the tidy check found {count} problems in the {files} files that it read; correct \
             those listed above"
        ))),
    }
}

/// Returns the number of files checked, and the findings.
fn check(root: &Path) -> Result<(usize, Vec<Finding>), Failure> {
    let mut findings = dependencies::check(root)?;
    let files = files_of(root, ".rs")?;
    for file in &files {
        let path = file.strip_prefix(root).unwrap_or(file);
        let path = path.to_string_lossy().into_owned();
        let text = std::fs::read_to_string(file)
            .map_err(|error| Failure(format!("cannot read {path}: {error}")))?;
        let source = Source { path, text };
        backends::check(&source, &mut findings);
        lines::check(&source, &mut findings);
        links::check_comments(root, &source, &mut findings);
    }
    let pages = files_of(root, ".md")?;
    for page in &pages {
        links::check(root, page, &mut findings)?;
    }
    links::check_index(root, &files_of(&root.join("docs"), ".md")?, &mut findings)?;
    Ok((files.len() + pages.len(), findings))
}

/// Returns every file of the workspace whose name ends with `ending`, in order of path.
pub(crate) fn files_of(root: &Path, ending: &str) -> Result<Vec<PathBuf>, Failure> {
    let mut files = Vec::new();
    let mut directories = vec![root.to_path_buf()];
    while let Some(directory) = directories.pop() {
        let unreadable = |error| Failure(format!("cannot list {}: {error}", directory.display()));
        for entry in std::fs::read_dir(&directory).map_err(unreadable)? {
            let path = entry.map_err(unreadable)?.path();
            let name = path.file_name().unwrap_or_default().to_string_lossy();
            if path.is_dir() {
                let is_ours = !["target", "node_modules"].contains(&name.as_ref());
                if is_ours && !name.starts_with('.') {
                    directories.push(path);
                }
            } else if name.ends_with(ending) {
                files.push(path);
            }
        }
    }
    files.sort();
    Ok(files)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn site_check_finds_broken_links_and_pages_outside_the_navigation() {
        let check = |index: &str, link: &str| {
            let root = tempfile::tempdir().unwrap();
            let page = format!(r#"<h2 id="here">[a](code)</h2><a href="{link}">a</a>"#);
            std::fs::create_dir(root.path().join("docs")).unwrap();
            for (name, text) in [
                (links::INDEX, index),
                ("docs/guide.md", ""),
                ("a.html", &page),
            ] {
                std::fs::write(root.path().join(name), text).unwrap();
            }
            check_site(root.path(), root.path())
        };
        check("[a](guide.md)", "a.html#here").unwrap();
        check("no link", "a.html#here").unwrap_err();
        for broken in ["b.html", "a.html#there", "docs"] {
            check("[a](guide.md)", broken).unwrap_err();
        }
    }

    #[test]
    fn the_workspace_is_tidy() {
        let (files, findings) = check(&crate::workspace_root()).unwrap();
        assert!(files > 10, "the workspace has more than {files} files");
        let report: Vec<String> = findings.iter().map(Finding::to_string).collect();
        assert!(report.is_empty(), "\n{}", report.join("\n"));
    }
}
