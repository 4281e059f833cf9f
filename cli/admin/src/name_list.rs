//! The images, models and files of a job, from arguments and from lists in files.

use std::collections::HashSet;
use std::path::PathBuf;

use clap::Args;
use darner_cli_client::name_list::read_file;

use super::client::ClientError;
use super::live_names;

#[derive(Debug, Args)]
pub struct NameListArgs {
    /// Images such as debian:12, files by URLs such as
    /// https://files.example.com/model.bin, and models such as hf://team/model@revision
    #[arg(required_unless_present = "from", value_name = "IMAGE|URL", add = live_names::images())]
    names: Vec<String>,
    /// A file with one name on each line, or - for standard input; may be repeated
    #[arg(long, short, value_name = "FILE")]
    from: Vec<PathBuf>,
}

impl NameListArgs {
    /// All names in their order, each once.
    pub(super) fn read(&self) -> Result<Vec<String>, ClientError> {
        let mut names = self.names.clone();
        for path in &self.from {
            names.extend(read_file(path).map_err(ClientError::Usage)?);
        }
        let mut seen = HashSet::new();
        names.retain(|name| seen.insert(name.clone()));
        Ok(names)
    }
}
