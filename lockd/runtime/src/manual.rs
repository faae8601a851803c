//! Manual pages and shell completions, generated from the definition of a command line. The gateway
//! uses them as well.

use std::io;
use std::path::Path;

use clap::Command;
use clap_complete::Shell;
use clap_mangen::Man;

/// Makes `--help` list the subcommands under these headings, and say where the manual is.
#[must_use]
pub fn grouped(command: Command, groups: &[(&str, &[&str])]) -> Command {
    let header = command.get_styles().get_header();
    let literal = command.get_styles().get_literal();
    let mut template = "{about-with-newline}\n{usage-heading} {usage}\n".to_owned();
    for (title, names) in groups {
        template.push_str(&format!("\n{header}{title}:{header:#}\n"));
        // Some subcommands exist only on Linux.
        for listed in names.iter().filter_map(|it| command.find_subcommand(it)) {
            let about = listed.get_about().map(ToString::to_string);
            let (name, about) = (listed.get_name(), about.unwrap_or_default());
            template.push_str(&format!("  {literal}{name:<12}{literal:#}  {about}\n"));
        }
    }
    let program = command.get_name();
    let package = match program {
        "lockd" => program.to_owned(),
        _ => format!("lockd-{program}"),
    };
    template.push_str(&format!(
        "\n`{program} help COMMAND` explains a command and its flags.\n\
         The manual is docs/ in the repository. Packages install it as \
         /usr/share/doc/{package}/docs.\n"
    ));
    template.push_str(&format!("\n{header}Options:{header:#}\n"));
    template.push_str("{options}{after-help}");
    command.help_template(template)
}

/// Generates the shell completion script for `command`.
#[must_use]
pub fn completions(mut command: Command, shell: Shell) -> String {
    let (name, mut script) = (command.get_name().to_owned(), Vec::new());
    clap_complete::generate(shell, &mut command, name, &mut script);
    String::from_utf8_lossy(&script).into_owned()
}

/// Renders the manual page of the top-level command.
///
/// # Errors
/// If rendering fails.
pub fn page(command: Command) -> io::Result<String> {
    let mut page = Vec::new();
    Man::new(command).render(&mut page)?;
    Ok(String::from_utf8_lossy(&page).into_owned())
}

/// Creates `dir` and writes the pages of the command and its subcommands into it.
///
/// # Errors
/// If the directory or a page cannot be written.
pub fn write_pages(command: Command, dir: &Path) -> io::Result<()> {
    std::fs::create_dir_all(dir)?;
    clap_mangen::generate_to(command, dir)
}

#[cfg(test)]
mod tests {
    use clap::{Arg, ValueEnum as _};

    use super::*;

    fn command() -> Command {
        let hidden = Command::new("inner").hide(true);
        let visible = Command::new("to-do").arg(Arg::new("flag").long("on-lost"));
        let command = Command::new("program").after_help("Exit codes: 120");
        command.subcommands([hidden, visible])
    }

    #[test]
    fn the_script_of_every_shell_knows_subcommands_and_flags() {
        for shell in Shell::value_variants() {
            let script = completions(command(), *shell);
            for word in ["program", "to-do", "on-lost"] {
                assert!(script.contains(word), "{word} for {shell}");
            }
        }
    }

    #[test]
    fn only_visible_subcommands_get_a_page() {
        let dir = tempfile::tempdir().expect("a directory");
        let pages = dir.path().join("man1");
        write_pages(command(), &pages).expect("writable");
        assert!(pages.join("program-to-do.1").exists());
        assert!(!pages.join("program-inner.1").exists());
        let main = page(command()).expect("rendered");
        assert!(main.contains("program\\-to\\-do(1)"), "{main}");
        assert!(main.contains("120"), "the exit codes are part of it");
    }
}
