//! Extracts code blocks from the manual's pages, so that tests can run them as written.

/// Returns a page's code blocks in this language, from a heading to the next heading of any level.
pub fn blocks<'a>(page: &'a str, heading: &str, language: &str) -> Vec<&'a str> {
    let (_, rest) = page.split_once(&format!("{heading}\n")).expect(heading);
    // Prose and blocks alternate. Only in prose does a line that begins with `#` end the section.
    let parts: Vec<_> = rest.split("```").collect();
    let pairs = parts.chunks_exact(2);
    let section = pairs.take_while(|pair| !pair[0].contains("\n#"));
    section
        .filter_map(|pair| pair[1].strip_prefix(language)?.strip_prefix('\n'))
        .collect()
}
