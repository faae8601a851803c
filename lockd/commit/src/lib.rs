//! Records the Git commit from which a program is built.
//!
//! This is a macro for `main.rs` and not a build script, because a build script that follows Git
//! would recompile its package's library, and everything that uses it, after each commit. Here a
//! commit recompiles only the file that calls the macro.

use std::path::Path;
use std::process::Command;

use proc_macro::TokenStream;

/// Expands to an `Option<&'static str>`: the abbreviated commit of the calling package's checkout,
/// with `-modified` if tracked files differ from it. It is `None` without Git, or if Git does not
/// track the package.
#[proc_macro]
pub fn commit(_input: TokenStream) -> TokenStream {
    let package = std::env::var_os("CARGO_MANIFEST_DIR");
    let code = package.and_then(|package| expansion(Path::new(&package)));
    let code = code.as_deref().unwrap_or("None::<&str>");
    code.parse().expect("the expansion is an expression")
}

fn expansion(package: &Path) -> Option<String> {
    let git = |arguments: &[&str]| run_git(package, arguments);
    // An unpacked source archive may lie inside an unrelated repository.
    git(&["ls-files", "--error-unmatch", "Cargo.toml"])?;
    let mut commit = git(&["rev-parse", "--short=12", "HEAD"])?;
    if !git(&["status", "--porcelain", "--untracked-files=no"])?.is_empty() {
        commit.push_str("-modified");
    }
    // Cargo recompiles the caller when an included file changes. One of these changes with every
    // commit and checkout. The unnamed constants are not linked into the program.
    let branch = git(&["symbolic-ref", "--quiet", "HEAD"]);
    let mut includes = String::new();
    for name in ["HEAD", "logs/HEAD"].into_iter().chain(branch.as_deref()) {
        let file = package.join(git(&["rev-parse", "--git-path", name])?);
        if let Some(file) = file.to_str().filter(|_| file.is_file()) {
            includes.push_str(&format!("const _: &[u8] = include_bytes!({file:?});"));
        }
    }
    Some(format!("{{ {includes} Some({commit:?}) }}"))
}

/// Returns the output of a Git command, or `None` if it fails.
fn run_git(directory: &Path, arguments: &[&str]) -> Option<String> {
    let mut git = Command::new("git");
    // Without this flag, `git status` locks the index, which can make a concurrent commit fail.
    git.arg("--no-optional-locks").args(arguments);
    let output = git.current_dir(directory).output().ok()?;
    let text = String::from_utf8(output.stdout).ok()?;
    output.status.success().then(|| text.trim().to_owned())
}
