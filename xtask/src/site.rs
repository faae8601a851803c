//! `cargo xtask site`: builds the manual with mdBook, and checks the result.
//!
//! The pages are written to be read in the repository, so their links leave `docs/`. The site
//! therefore has the repository's layout, and every file that links lead to from the README. No
//! page is rewritten.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::tidy::links::{self, INDEX};
use crate::{Failure, servers, step, tidy, workspace_root};

/// mdBook's input and output, as in `book.toml`.
const PAGES: &str = "target/site/pages";
const HTML: &str = "target/site/html";

const FRONT_PAGE: &str = "README.md";

pub(crate) fn build() -> Result<(), Failure> {
    let root = workspace_root();
    copy_pages(&root, &root.join(PAGES))?;
    let mut mdbook = Command::new(servers::provide_mdbook()?);
    step::run(mdbook.arg("build").current_dir(&root))?;
    tidy::check_site(&root, &root.join(HTML))?;
    println!("xtask: the site is {HTML}/index.html");
    Ok(())
}

/// Replaces the directory `to` by the site's files and their navigation.
fn copy_pages(root: &Path, to: &Path) -> Result<(), Failure> {
    let unwritable = |error| Failure(format!("cannot write into {}: {error}", to.display()));
    if to.exists() {
        fs::remove_dir_all(to).map_err(unwritable)?;
    }
    let files = linked_files(root)?;
    for file in &files {
        let copy = to.join(file);
        fs::create_dir_all(copy.parent().unwrap_or(to)).map_err(unwritable)?;
        fs::copy(root.join(file), copy).map_err(unwritable)?;
    }
    fs::write(to.join("SUMMARY.md"), navigation(root, &files)?).map_err(unwritable)
}

/// Returns the front page and all files that its links lead to, directly or through other pages.
pub(crate) fn linked_files(root: &Path) -> Result<Vec<PathBuf>, Failure> {
    let mut files = Vec::new();
    let mut found = vec![PathBuf::from(FRONT_PAGE)];
    while let Some(file) = found.pop() {
        // The check of the built site reports a missing file, with the page that links to it.
        if files.contains(&file) || !root.join(&file).is_file() {
            continue;
        }
        if links::is_markdown(&file) {
            let text = links::read(&root.join(&file))?;
            found.extend(links::prose(&text).flat_map(|(_, line)| links::files(&file, line)));
        }
        files.push(file);
    }
    // The pages at the top of the repository come first.
    files.sort_by_key(|file| (file.components().count() > 1, file.clone()));
    Ok(files)
}

/// Builds mdBook's `SUMMARY.md`: the sections and links of the manual's index in their order, and
/// then the other pages among `files`.
fn navigation(root: &Path, files: &[PathBuf]) -> Result<String, Failure> {
    let mut unlisted = Vec::from_iter(files.iter().filter(|file| links::is_markdown(file)));
    let mut entries = |pages: &[PathBuf]| -> Result<String, Failure> {
        let mut entries = String::new();
        for page in pages {
            if let Some(position) = unlisted.iter().position(|it| *it == page) {
                unlisted.remove(position);
                entries += &format!("- [{}]({})\n", title(&root.join(page))?, page.display());
            }
        }
        Ok(entries)
    };
    let mut summary = entries(&[FRONT_PAGE.into(), INDEX.into()])?;
    for (_, line) in links::prose(&links::read(&root.join(INDEX))?) {
        summary += &match line.strip_prefix("## ") {
            Some(section) => format!("\n# {section}\n\n"),
            None => entries(&links::files(Path::new(INDEX), line))?,
        };
    }
    Ok(format!(
        "{summary}\n# From the repository\n\n{}",
        entries(files)?
    ))
}

/// Returns a page's first heading.
fn title(page: &Path) -> Result<String, Failure> {
    let text = links::read(page)?;
    let title = links::prose(&text).find_map(|(_, line)| line.strip_prefix("# "));
    let missing = || Failure(format!("{} needs a title: `# ..`", page.display()));
    title.map(str::to_owned).ok_or_else(missing)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_outside_the_manual_are_on_the_site_only_if_a_link_leads_to_them() {
        let root = tempfile::tempdir().unwrap();
        fs::create_dir(root.path().join("docs")).unwrap();
        for (name, text) in [
            (FRONT_PAGE, "# Front\n[manual](docs/README.md)"),
            (
                INDEX,
                "# Manual\n## Part\n[b](locks.md#x), [a](guide.md), [b](locks.md)",
            ),
            ("docs/guide.md", "# A\n[outside](../OUTSIDE.md)"),
            ("docs/locks.md", "# B"),
            ("OUTSIDE.md", "# Outside\n<img src=\"picture.png\">"),
            ("picture.png", ""),
            ("UNLINKED.md", "# Unlinked"),
        ] {
            fs::write(root.path().join(name), text).unwrap();
        }
        let site = root.path().join(PAGES);
        copy_pages(root.path(), &site).unwrap();
        assert!(site.join("picture.png").exists() && !site.join("UNLINKED.md").exists());
        assert_eq!(
            fs::read_to_string(site.join("SUMMARY.md")).unwrap(),
            "- [Front](README.md)\n- [Manual](docs/README.md)\n\n\
             # Part\n\n- [B](docs/locks.md)\n- [A](docs/guide.md)\n\n\
             # From the repository\n\n- [Outside](OUTSIDE.md)\n"
        );
    }

    #[test]
    fn every_page_of_the_site_has_a_title() {
        let root = workspace_root();
        navigation(&root, &linked_files(&root).unwrap()).unwrap();
    }
}
