//! Extracts code blocks from the manual's pages, so that tests can run them as written.

use std::fs;
use std::path::Path;

/// Returns a page's code blocks in this language.
#[must_use]
pub fn all_blocks<'a>(page: &'a str, language: &str) -> Vec<&'a str> {
    blocks_while(page, language, |_| true)
}

/// Returns a page's code blocks in this language, from a heading to the next heading of any level.
///
/// # Panics
/// If the page lacks the heading.
#[must_use]
pub fn blocks<'a>(page: &'a str, heading: &str, language: &str) -> Vec<&'a str> {
    let (_, rest) = page.split_once(&format!("{heading}\n")).expect(heading);
    // Only in prose does a line that begins with `#` end the section.
    blocks_while(rest, language, |prose| !prose.contains("\n#"))
}

/// Returns a page's first code block in this language that contains these words.
///
/// # Panics
/// If there is no such block.
#[must_use]
pub fn block_with<'a>(page: &'a str, language: &str, words: &str) -> &'a str {
    let mut blocks = all_blocks(page, language).into_iter();
    blocks.find(|block| block.contains(words)).expect(words)
}

/// Returns the words of each command that starts `program` in the shell examples of the pages
/// below `directory`. Redirections, pipes and comments are left out.
///
/// # Panics
/// If a page cannot be read, or a command's quotes are not closed.
#[must_use]
pub fn commands(directory: &Path, program: &str) -> Vec<Vec<String>> {
    let mut found = Vec::new();
    for entry in fs::read_dir(directory).expect("a directory of the manual") {
        let path = entry.expect("an entry of the directory").path();
        if path.is_dir() {
            found.extend(commands(&path, program));
        } else if path.extension().is_some_and(|it| it == "md") {
            let page = fs::read_to_string(&path).expect("a page of the manual");
            found.extend(commands_of_page(&page.replace("\\\n", " "), program));
        }
    }
    found
}

fn commands_of_page(page: &str, program: &str) -> Vec<Vec<String>> {
    let lines = |language| all_blocks(page, language).into_iter().flat_map(str::lines);
    let typed = lines("console").filter_map(|line| line.trim_start().strip_prefix("$ "));
    let all = typed.chain(lines("sh"));
    let own = all.filter(|line| line.split_whitespace().next() == Some(program));
    let is_argument = |word: &String| !word.starts_with(['>', '<', '|', '&']) && word != "2>&1";
    let words = |line| shlex::split(line).expect(line).into_iter();
    own.map(|line| words(line).take_while(is_argument).collect())
        .collect()
}

/// Returns the code blocks in `language`. Stops at the first block for whose preceding text
/// `continues` returns false.
fn blocks_while<'a>(text: &'a str, language: &str, continues: fn(&str) -> bool) -> Vec<&'a str> {
    let parts: Vec<_> = text.split("```").collect();
    let pairs = parts
        .as_chunks::<2>()
        .0
        .iter()
        .take_while(|pair| continues(pair[0]));
    pairs
        .filter_map(|pair| pair[1].strip_prefix(language)?.strip_prefix('\n'))
        .collect()
}
