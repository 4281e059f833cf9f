//! `darner manual`: writes the manual pages that packages install.

use std::path::PathBuf;
use std::process::ExitCode;

use clap::CommandFactory as _;
use darner_cli_client::output::say;

use crate::Cli;

#[derive(Debug, clap::Args)]
pub(crate) struct Manual {
    /// Directory for the pages; it must exist
    #[arg(value_name = "DIR")]
    directory: PathBuf,
}

impl Manual {
    pub(crate) fn run(&self) -> ExitCode {
        match clap_mangen::generate_to(Cli::command(), &self.directory) {
            Ok(()) => ExitCode::SUCCESS,
            Err(error) => {
                let directory = self.directory.display();
                say(format_args!(
                    "error: the manual cannot be written to {directory}: {error}"
                ));
                ExitCode::FAILURE
            }
        }
    }
}
