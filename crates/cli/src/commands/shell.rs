//! `evenkeel completion` and `evenkeel man`: shell completions and manual pages, made from the command line.

use std::path::PathBuf;

use clap::{Args, Command};
use clap_complete::Shell;
use evenkeel_admin::failure::Failure;
use evenkeel_admin::output::{note, write_out};
use evenkeel_input::shell_word;

#[derive(Args, Debug)]
pub struct CompletionArgs {
    /// The shell; for example: source <(evenkeel completion bash)
    #[arg(value_enum)]
    shell: Shell,
}

#[derive(Args, Debug)]
pub struct ManArgs {
    /// Write every command's page into this directory, instead of the main page to standard output
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
}

pub fn completion(args: &CompletionArgs, mut command: Command) -> Result<(), Failure> {
    let mut script = Vec::new();
    clap_complete::generate(args.shell, &mut command, "evenkeel", &mut script);
    write_out(&script)
}

pub fn man(args: &ManArgs, command: Command) -> Result<(), Failure> {
    match &args.dir {
        Some(directory) => {
            let unwritable = |error| Failure::failed(format!("--dir {}: {error}", directory.display()));
            std::fs::create_dir_all(directory).map_err(unwritable)?;
            clap_mangen::generate_to(command, directory).map_err(unwritable)?;
            let page = shell_word(directory.join("evenkeel.1").as_os_str().as_encoded_bytes());
            note(format_args!("written; read them with: man -l {page}"));
            Ok(())
        }
        None => {
            let mut page = Vec::new();
            clap_mangen::Man::new(command).render(&mut page)?;
            write_out(&page)
        }
    }
}
