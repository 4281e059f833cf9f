//! The images, models and files of a job, from arguments and from lists in files.

use std::collections::HashSet;
use std::io;
use std::path::{Path, PathBuf};

use clap::Args;
use darner_manager::jobs::name_list::parse;
use darner_service::text_file::{self, TextFileError};

use super::client::ClientError;
use super::live_names;

#[derive(Debug, Args)]
pub(crate) struct NameListArgs {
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

/// The names in a file, or with `-` in standard input.
pub(crate) fn read_file(path: &Path) -> Result<Vec<String>, String> {
    let text = read_text(path).map_err(|error| error.to_string());
    let names = text.and_then(|text| parse(&text));
    names.map_err(|why| format!("{}: {why}", path.display()))
}

/// Comments may be in any encoding.
pub(super) fn read_text(path: &Path) -> Result<String, TextFileError> {
    let input: Box<dyn io::Read> = if path == Path::new("-") {
        Box::new(io::stdin())
    } else {
        Box::new(std::fs::File::open(path)?)
    };
    let text = text_file::read_from(input)?;
    if text.contains('\0') {
        Err(TextFileError::Encoding)
    } else {
        Ok(text)
    }
}
