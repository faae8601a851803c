//! Checks that links between pages lead to an existing file and heading, and that the pages named
//! in comments exist.

use std::path::{Path, PathBuf};

use super::{Finding, Source};
use crate::Failure;

/// Checks the links in one Markdown page.
pub(super) fn check(root: &Path, page: &Path, findings: &mut Vec<Finding>) -> Result<(), Failure> {
    let text = read(page)?;
    let directory = page.parent().unwrap_or(root);
    for (index, line) in prose(&text) {
        for target in targets(line).filter(|target| !target.contains("://")) {
            if let Some(problem) = problem(page, directory, target)? {
                findings.push(Finding {
                    path: page
                        .strip_prefix(root)
                        .unwrap_or(page)
                        .display()
                        .to_string(),
                    line: index + 1,
                    what: format!("the link {target:?} leads nowhere: {problem}"),
                });
            }
        }
    }
    Ok(())
}

/// Checks that the pages named in one source file exist.
pub(super) fn check_comments(root: &Path, source: &Source, findings: &mut Vec<Finding>) {
    for (index, line) in source.text.lines().enumerate() {
        let words = line.split(|c: char| !c.is_alphanumeric() && !"/-_.".contains(c));
        let pages = words.filter(|word| word.starts_with("docs/") && word.ends_with(".md"));
        for page in pages.filter(|page| !root.join(page).exists()) {
            findings.push(Finding {
                path: source.path.clone(),
                line: index + 1,
                what: format!("there is no page {page}"),
            });
        }
    }
}

fn problem(page: &Path, directory: &Path, target: &str) -> Result<Option<String>, Failure> {
    let (path, anchor) = target.split_once('#').unwrap_or((target, ""));
    let file: PathBuf = match path {
        "" => page.to_owned(),
        path => directory.join(path),
    };
    if !file.exists() {
        return Ok(Some("there is no such file".to_owned()));
    }
    if anchor.is_empty() {
        return Ok(None);
    }
    let text = read(&file)?;
    let mut headings = prose(&text).filter_map(|(_, line)| line.strip_prefix('#'));
    let is_there = headings.any(|heading| slug(heading) == anchor);
    Ok((!is_there).then(|| "no heading there has this name".to_owned()))
}

fn read(path: &Path) -> Result<String, Failure> {
    std::fs::read_to_string(path).map_err(|error| Failure(format!("{}: {error}", path.display())))
}

/// Returns the lines of a Markdown page that are outside of code blocks, numbered from 0.
fn prose(text: &str) -> impl Iterator<Item = (usize, &str)> {
    let mut in_code = false;
    text.lines().enumerate().filter(move |(_, line)| {
        let is_fence = line.trim_start().starts_with("```");
        in_code ^= is_fence;
        !in_code && !is_fence
    })
}

/// Returns the targets of the Markdown links in a line.
fn targets(line: &str) -> impl Iterator<Item = &str> {
    let links = line.split("](").skip(1);
    links.filter_map(|rest| rest.split_once(')').map(|(target, _)| target))
}

/// Returns the anchor that repository viewers generate for a heading.
fn slug(heading: &str) -> String {
    let heading = heading.trim_start_matches('#').trim().to_lowercase();
    let kept = |c: &char| c.is_alphanumeric() || " -_".contains(*c);
    heading
        .chars()
        .filter(kept)
        .collect::<String>()
        .replace(' ', "-")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn links_are_found_outside_of_code() {
        let text = "[a](b.md) [c](#d)\n```\n[x](no.md)\n```\n![e](f/g.md#h)\n";
        let lines = prose(text).flat_map(|(index, line)| targets(line).map(move |t| (index, t)));
        let found: Vec<_> = lines.collect();
        assert_eq!(found, [(0, "b.md"), (0, "#d"), (4, "f/g.md#h")]);
    }

    #[test]
    fn a_heading_has_the_anchor_that_browsers_know() {
        assert_eq!(slug("## `node.toml`, and B!"), "nodetoml-and-b");
        assert_eq!(slug(" The client's own thread"), "the-clients-own-thread");
    }
}
