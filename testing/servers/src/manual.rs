//! Extracts code blocks from the manual's pages, so that tests can run them as written.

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

/// Returns the code blocks in `language`. Stops at the first block for whose preceding text
/// `continues` returns false.
fn blocks_while<'a>(text: &'a str, language: &str, continues: fn(&str) -> bool) -> Vec<&'a str> {
    let parts: Vec<_> = text.split("```").collect();
    let pairs = parts.chunks_exact(2).take_while(|pair| continues(pair[0]));
    pairs
        .filter_map(|pair| pair[1].strip_prefix(language)?.strip_prefix('\n'))
        .collect()
}
